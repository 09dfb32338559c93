# Helm values for a cluster that has run Cilium without kube-proxy. See docs/cilium.md.
env:
  # The current pod CIDR.
  IPALLOC_RANGE: 10.244.0.0/16
  # Cilium's k8sServiceHost and k8sServicePort. With Talos' KubePrism: https://127.0.0.1:7445.
  KUBE_APISERVER: https://192.0.2.1:6443
  # Cilium leaves its CNI file on the nodes, where it would take precedence over weft's.
  REPLACE_CNI_PLUGIN: cilium-cni
  SERVICE_PROXY: "on"
  # The addresses are in pools.yaml.
  LOAD_BALANCER: "on"
  # A Service's loadBalancerClass is immutable, so weft also serves Cilium's classes.
  LOAD_BALANCER_CLASSES: default,weft.io/load-balancer,io.cilium/l2-announcer,io.cilium/bgp-control-plane
  FLOW_HISTORY: "on"

# See docs/full-stack.md, "Resource requests".
resources:
  requests:
    cpu: 50m
    memory: 96Mi
