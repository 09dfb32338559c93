# Helm values for the full stack on RKE2. See docs/distributions.md, "RKE2".
env:
  # Replace this with unused addresses in the nodes' subnet, outside the range of any DHCP server.
  LOAD_BALANCER_RANGE: 192.0.2.240-192.0.2.250
  # The API server on servers, and RKE2's load balancer for it on agents.
  KUBE_APISERVER: https://127.0.0.1:6443
  SERVICE_PROXY: "on"
  FLOW_HISTORY: "on"

# See docs/full-stack.md, "Resource requests".
resources:
  requests:
    cpu: 50m
    memory: 96Mi
