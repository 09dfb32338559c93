# Sets the agent's environment variables (docs/configuration.md). The rest of the manifest is
# unchanged.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft
  namespace: kube-system
spec:
  template:
    spec:
      containers:
        - name: weft
          env:
            # The pod CIDR, one per IP family. Takes effect when the cluster is bootstrapped.
            - name: IPALLOC_RANGE
              value: 10.48.0.0/12,fd00:10:48::/48
            # The pod MTU: the smallest MTU between nodes minus 50, or minus 70 on an IPv6 underlay.
            # With ENCRYPTION, subtract 110 or 150 instead.
            - name: MTU
              value: "1400"
