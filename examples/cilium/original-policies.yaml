# The Cilium policies that ../policy-rewrites.yaml replaces, under the same names. They are here for
# comparison: weft does not enforce them.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: selectors, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: db}
  ingress:
    - fromEndpoints:
        - matchLabels: {app: web}
        - matchLabels: {io.kubernetes.pod.namespace: monitoring, app: prometheus}
      toPorts:
        - ports: [{port: "5432", protocol: TCP}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: isolate, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: db}
  ingress:
    - {}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: service, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: web}
  egress:
    - toServices:
        - k8sService: {serviceName: db, namespace: shop}
      toPorts:
        - ports: [{port: "5432", protocol: TCP}]
    - toEndpoints:
        - matchLabels: {io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}
      toPorts:
        - ports: [{port: "53", protocol: ANY}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: world, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: web}
  egress:
    - toEntities: [world]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: nodes, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: web}
  egress:
    - toEntities: [kube-apiserver]
      toPorts:
        - ports: [{port: "6443", protocol: TCP}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: cluster, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: web}
  ingress:
    - fromEntities: [cluster]
  egress:
    - toEntities: [cluster]
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: deny}
spec:
  endpointSelector:
    matchLabels: {io.kubernetes.pod.namespace: shop}
  ingressDeny:
    - fromEndpoints:
        - matchExpressions:
            - {key: io.kubernetes.pod.namespace, operator: NotIn, values: [shop]}
      toPorts:
        - ports: [{port: "5432"}]
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: allow}
spec:
  endpointSelector: {}
  enableDefaultDeny: {ingress: false}
  ingress:
    - fromEndpoints:
        - matchLabels: {io.kubernetes.pod.namespace: monitoring, app: prometheus}
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: default-deny}
spec:
  endpointSelector:
    matchExpressions:
      - {key: io.kubernetes.pod.namespace, operator: NotIn, values: [kube-system]}
  ingress:
    - {}
  egress:
    - {}
