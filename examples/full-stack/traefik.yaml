# Values for Traefik's Helm chart. See docs/full-stack.md.
deployment:
  replicas: 2
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        app.kubernetes.io/name: traefik
# Connect to ClusterIPs, where weft skips the pods of a dead node. Traefik's own load balancing
# would use those pods until Kubernetes removes them. This rules out Traefik's sticky sessions and
# headless Services.
providers:
  kubernetesIngress:
    nativeLBByDefault: true
  kubernetesCRD:
    nativeLBByDefault: true
  # These settings apply once you enable the provider. See docs/full-stack.md, "Gateway API".
  kubernetesGateway:
    nativeLBByDefault: true
# The Gateway is in gateway.yaml. The chart still creates the GatewayClass.
gateway:
  enabled: false
