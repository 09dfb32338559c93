# Standard forms for the policies of Cilium, Calico and Antrea. See docs/cilium.md, "Rewrite policies".
# Each policy stands alone: copy those that you need. The pod CIDR is 10.244.0.0/16, and the nodes are
# in 192.0.2.0/27. In a dual-stack cluster, add the IPv6 CIDRs.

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
        - port: 5432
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
        - port: 5432
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
          podSelector:
            matchLabels: {k8s-app: kube-dns}
      ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
---
# The web pods connect only to hosts outside the cluster.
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
            except: [10.244.0.0/16, 192.0.2.0/27]
---
# The web pods connect only to the API server. Use the nodes' addresses and the server's own port, not
# its ClusterIP and port 443.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: nodes, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: web}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 192.0.2.0/27}
      ports:
        - port: 6443
---
# The web pods communicate only with pods and nodes.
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
        - ipBlock: {cidr: 192.0.2.0/27}
  egress:
    - to:
        - namespaceSelector: {}
        - ipBlock: {cidr: 192.0.2.0/27}
---
# Other namespaces cannot reach the shop's database port, whatever a NetworkPolicy allows. The first
# matching rule wins, and lower priorities come first. Pass leaves the decision to NetworkPolicies.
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
    - action: Pass
      from:
        - namespaces:
            matchLabels: {kubernetes.io/metadata.name: shop}
    - action: Deny
      from:
        - namespaces: {}
      protocols:
        - tcp: {destinationPort: {number: 5432}}
---
# Prometheus may connect to all pods, whatever their NetworkPolicies say. This isolates no pod.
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
# Outside kube-system, traffic that no other policy decides is denied. An ingress rule can name only
# pods: to deny other clients, also create a NetworkPolicy in each namespace.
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
