# Standard forms for the policies of Cilium, Calico and Antrea. See docs/cilium.md, "Rewrite policies".
# cilium/original-policies.yaml has the Cilium policy that each example replaces, under the same name.
# Some examples consist of two objects with that name, and need both.
#
# The pod CIDR is 10.244.0.0/16. The control plane node is 192.0.2.1, and the other nodes are 192.0.2.2
# and 192.0.2.3. In a dual-stack cluster, add the IPv6 addresses.

# The database accepts the shop's web pods, and Prometheus from another namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: selectors, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: db}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: web}
        # Both selectors are in one entry. As two entries, either would be enough.
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app: prometheus}
      ports:
        - {port: 5432, protocol: TCP}
---
# Nothing may connect to the database. In Cilium, this is `ingress: [{}]`. Do not copy that empty rule,
# because in a NetworkPolicy it allows everything.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: isolate, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: db}
  policyTypes: [Ingress]
---
# The web pods connect only to the Service db. Name its pods and its targetPort, because policy applies
# after DNAT. Like every policy that restricts egress, this one also needs a rule for DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: service, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: web}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels: {app: db}
      ports:
        - {port: 5432, protocol: TCP}
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
          podSelector:
            matchLabels: {k8s-app: kube-dns}
      ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
---
# The web pods connect only to hosts outside the cluster. When you add a node, add it to `except`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: world, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: web}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock:
            cidr: 0.0.0.0/0
            except: [10.244.0.0/16, 192.0.2.1/32, 192.0.2.2/32, 192.0.2.3/32]
---
# The web pods connect only to the API server. Use the control plane nodes' addresses and the server's
# own port, not its ClusterIP and port 443.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: nodes, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: web}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 192.0.2.1/32}
      ports:
        - {port: 6443, protocol: TCP}
---
# The web pods communicate only with pods and nodes. The nodes' whole subnet would also allow the
# router and other hosts in it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: cluster, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: web}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - namespaceSelector: {}
        - ipBlock: {cidr: 192.0.2.1/32}
        - ipBlock: {cidr: 192.0.2.2/32}
        - ipBlock: {cidr: 192.0.2.3/32}
  egress:
    - to:
        - namespaceSelector: {}
        - ipBlock: {cidr: 192.0.2.1/32}
        - ipBlock: {cidr: 192.0.2.2/32}
        - ipBlock: {cidr: 192.0.2.3/32}
---
# Pods in other namespaces cannot reach port 5432 in the shop, whatever a NetworkPolicy allows. Policies
# with a lower priority number are evaluated first, and the first matching rule wins.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: deny}
spec:
  tier: Admin
  priority: 10
  subject:
    namespaces:
      matchLabels: {kubernetes.io/metadata.name: shop}
  ingress:
    - action: Deny
      from:
        - namespaces:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: NotIn, values: [shop]}
      # In Cilium, a port without a protocol means all three.
      protocols:
        - tcp: {destinationPort: {number: 5432}}
        - udp: {destinationPort: {number: 5432}}
        - sctp: {destinationPort: {number: 5432}}
---
# In Cilium, a deny rule also isolates the pods. Omit this only if the original has enableDefaultDeny: false.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny, namespace: shop}
spec:
  podSelector: {}
  policyTypes: [Ingress]
---
# Prometheus may connect to all pods, whatever their NetworkPolicies say. This isolates no pod, like
# enableDefaultDeny: false. Its priority number must be higher than that of every Deny policy.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: allow}
spec:
  tier: Admin
  priority: 20
  subject:
    namespaces: {}
  ingress:
    - action: Accept
      from:
        - pods:
            namespaceSelector:
              matchLabels: {kubernetes.io/metadata.name: monitoring}
            podSelector:
              matchLabels: {app: prometheus}
---
# Outside kube-system, traffic is denied unless another policy allows it.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: default-deny}
spec:
  tier: Baseline
  priority: 1000
  subject:
    namespaces:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system]}
  ingress:
    - action: Deny
      from:
        - namespaces: {}
  egress:
    - action: Deny
      to:
        - networks: [0.0.0.0/0, "::/0"]
---
# The ingress rule above can match only pods. To deny nodes and outside clients too, create this policy
# in every namespace except kube-system, including namespaces that you add later.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: default-deny, namespace: shop}
spec:
  podSelector: {}
  policyTypes: [Ingress]
