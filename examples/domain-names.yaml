# Lets the pods in the namespace shop connect only to the cluster's DNS servers, and by HTTPS to the
# listed names. See docs/domain-names.md.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata:
  name: shop-egress
spec:
  tier: Admin
  priority: 100
  subject:
    namespaces:
      matchLabels: {kubernetes.io/metadata.name: shop}
  egress:
    - name: dns
      action: Accept
      to:
        - pods:
            namespaceSelector:
              matchLabels: {kubernetes.io/metadata.name: kube-system}
            podSelector:
              matchLabels: {k8s-app: kube-dns}
      protocols:
        - udp: {destinationPort: {number: 53}}
        - tcp: {destinationPort: {number: 53}}
    - name: allowed-names
      action: Accept
      to:
        - domainNames: [api.example.com, "*.example.org"]
      protocols:
        - tcp: {destinationPort: {number: 443}}
    # The last rule also denies connections to the API server, the nodes and other pods. To leave
    # connections to pods to NetworkPolicies, add this rule here:
    # - {action: Pass, to: [{namespaces: {}}]}
    - name: everything-else
      action: Deny
      to:
        - networks: [0.0.0.0/0, "::/0"]
