# Read-only credentials for hosts that join the cluster's network without being Nodes.
# They include the cluster key. See docs/external-hosts.md.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft-external-host
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
---
apiVersion: v1
kind: Secret
metadata:
  name: weft-external-host
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
  annotations:
    kubernetes.io/service-account.name: weft-external-host
type: kubernetes.io/service-account-token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weft-external-host
  labels:
    app.kubernetes.io/name: weft
rules:
  # To discover peers, and to check that no Node has this host's name.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  # This rule and the next two let the host reach ClusterIPs.
  - apiGroups: [""]
    resources: [services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list, watch]
  # The API server's endpoints, as a fallback for its configured address.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    resourceNames: [kubernetes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft-external-host
  labels:
    app.kubernetes.io/name: weft
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weft-external-host
subjects:
  - kind: ServiceAccount
    name: weft-external-host
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weft-external-host
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
rules:
  # The pod CIDR, the addresses of the first peers, and the cluster key.
  - apiGroups: [""]
    resources: [configmaps, secrets]
    resourceNames: [weft]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft-external-host
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weft-external-host
subjects:
  - kind: ServiceAccount
    name: weft-external-host
    namespace: kube-system
