# Helm values for the full stack on k3s. See docs/distributions.md, "k3s".
env:
  # Replace this with unused addresses in the nodes' subnet, outside the range of any DHCP server.
  LOAD_BALANCER_RANGE: 192.0.2.240-192.0.2.250
  # Must equal the servers' `cluster-cidr`. Later, you can only add to it.
  IPALLOC_RANGE: 10.42.0.0/16
  # Every node reaches the API server here. Port 6443 is open only on servers.
  KUBE_APISERVER: https://127.0.0.1:6444
  SERVICE_PROXY: "on"
  FLOW_HISTORY: "on"

# See docs/full-stack.md, "Resource requests".
resources:
  requests:
    cpu: 50m
    memory: 96Mi
