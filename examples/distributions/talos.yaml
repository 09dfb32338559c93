# Helm values for the full stack on Talos. See docs/distributions.md, "Talos".
env:
  # Replace this with unused addresses in the nodes' subnet, outside the range of any DHCP server.
  LOAD_BALANCER_RANGE: 192.0.2.240-192.0.2.250
  # KubePrism, Talos' load balancer for the API server on every node.
  KUBE_APISERVER: https://127.0.0.1:7445
  SERVICE_PROXY: "on"
  FLOW_HISTORY: "on"

# See docs/full-stack.md, "Resource requests".
resources:
  requests:
    cpu: 50m
    memory: 96Mi
