# What is empty here stays as deploy/daemonset.yaml has it.

# Variables of the agent: docs/configuration.md. A list becomes one value with commas; `off`, `no`
# and `false` all mean off. Metrics port and probes follow by themselves; with FAST_PATH: auto, the capability BPF.
env:
  # IPALLOC_RANGE: 10.244.0.0/16    # your cluster's range for pods. Set it before you install:
  #                                 # later you can only add to it
  # ENCRYPTION: prefer

image:
  repository: ""                    # registry.example.com/weft
  tag: ""
  digest: ""                        # sha256:…
  pullPolicy: ""
  pullSecrets: []                   # names of Secrets
imagePullSecrets: []                # the same as in a pod spec: [{name: registry}]

# A Secret of yours with the cluster key, the same for ever: its entry `key` has a key on each line.
# Without it, the first agent makes the Secret `weft`.
existingSecret: ""

tolerations: []
nodeSelector: {}
resources: {}
podAnnotations: {}
priorityClassName: ""               # default: system-node-critical
# The default updates one node at a time. Leave maxSurge at 0: two agents cannot run on one node.
updateStrategy: {}                  # {rollingUpdate: {maxUnavailable: 10%}} or {type: OnDelete}

# Where the container runtime looks for plugins and their configuration on the host.
cni:
  binDir: ""                        # OpenShift: /var/lib/cni/bin
  confDir: ""                       # OpenShift: /var/run/multus/cni/net.d
  # For a migration during which the runtime switches directories: docs/moving-in.md, "k3s".
  k3sFlannel: false                 # true: the next two default to the directories of k3s's flannel
  oldBinDir: ""
  oldConfDir: ""

# For the Prometheus operator: where the metrics are, and the alerts of deploy/alerts.yaml.
podMonitor:
  enabled: false
  labels: {}
alerts:
  enabled: false
  labels: {}
# deploy/dashboard.json, as a ConfigMap with the label grafana_dashboard for Grafana's sidecar.
dashboard:
  enabled: false
  labels: {}

# Removes weft from all nodes. End the pods first, and uninstall the chart afterwards:
# docs/install.md, "Remove weft".
cleanup: false
