# weft on Kubernetes 1.20 to 1.36:   kubectl apply -f deploy/daemonset.yaml
# Removing it: docs/install.md, "Remove weft". Other namespace, range or MTU: examples/overlay.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft
  namespace: kube-system
  labels:
    name: weft
    app.kubernetes.io/name: weft
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weft
  labels:
    name: weft
    app.kubernetes.io/name: weft
rules:
  # Which nodes there are (metadata only): peers to connect to, and nodes that were
  # deleted, whose addresses can be used again. The own Node tells the own address.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  # Of the own Node: condition NetworkUnavailable, once pods can be served, and annotations
  # with identity and underlay address. RBAC cannot say "own".
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  # Events that say what is wrong and what to do; `patch` counts one that comes again.
  # Those of Nodes are kept in `default`.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  # Where the API server itself is, for when its service address does not answer: that one
  # needs kube-proxy. Not in a Role of `default`: overlays move all Roles to one namespace.
  - apiGroups: [""]
    resources: [endpoints]
    resourceNames: [kubernetes]
    verbs: [get]
  # The same on Kubernetes 1.21 and later, where endpoints are deprecated.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    resourceNames: [kubernetes]
    verbs: [get]
  # Which pods a policy selects, by labels, and their addresses; `get`, here and below,
  # for a pod that starts before the watch has told of it.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
  # Labels of namespaces, which policies select by.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  # Services, listed on demand for `agent flows`, `agent trace` and `agent policy explain`.
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  # The endpoints of one service, listed on demand for `agent trace` and `agent policy explain`.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  # Ranges of services (Kubernetes 1.33 and later), to name an overlap with the pod network.
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list]
  # The cluster's pod CIDR, read at a node's first start if IPALLOC_RANGE is not set; flannel's
  # and Canal's only with TAKEOVER. Not in a Role: they are in other namespaces than weft's.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kubeadm-config, kube-flannel-cfg, canal-config]
    verbs: [get]
  # The policies.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  # Policies of the administrator, where the cluster has that API.
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [list, watch]
  # Their predecessors, which weft does not enforce: it says so if there are any.
  - apiGroups: [policy.networking.k8s.io]
    resources: [adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft
  labels:
    name: weft
    app.kubernetes.io/name: weft
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weft
subjects:
  - kind: ServiceAccount
    name: weft
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weft
  namespace: kube-system
  labels:
    name: weft
    app.kubernetes.io/name: weft
rules:
  # ConfigMap `weft` says who founded the cluster: read, renewed, marked as founded.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weft]
    verbs: [get, update]
  # It is created by the first agent. Creation cannot be limited to a name.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  # Secret `weft` holds the cluster key; no other Secret can be read.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weft]
    verbs: [get]
  # It is created by the first agent, unless you did before. In kube-system this right is worth
  # much to who steals it: SECURITY.md, "The agent's rights".
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft
  namespace: kube-system
  labels:
    name: weft
    app.kubernetes.io/name: weft
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weft
subjects:
  - kind: ServiceAccount
    name: weft
    namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft
  namespace: kube-system
  labels:
    name: weft
    app.kubernetes.io/name: weft
spec:
  selector:
    matchLabels:
      name: weft
  minReadySeconds: 5
  updateStrategy:
    # Pods keep their network while an agent restarts; one node at a time can start none.
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels:
        name: weft
        app.kubernetes.io/name: weft
      annotations:
        # Metrics: port 6782 of every node.
        prometheus.io/scrape: "true"
        prometheus.io/port: "6782"
    spec:
      # The network it makes is the host's.
      hostNetwork: true
      # Names, if any are needed, must resolve before the cluster's DNS runs.
      dnsPolicy: Default
      priorityClassName: system-node-critical
      serviceAccountName: weft
      # A Service of this namespace called `mesh` would otherwise set the variable MESH_PORT.
      enableServiceLinks: false
      nodeSelector:
        kubernetes.io/os: linux
      # On every such node, from its first moment, and on those that are to be emptied.
      tolerations:
        - operator: Exists
      # But where the operator has stopped it: docs/operations.md, "Stop one agent".
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: weft.io/agent
                    operator: NotIn
                    values: ["off"]
      # Nothing is torn down; there is nothing to wait for.
      terminationGracePeriodSeconds: 10
      securityContext:
        seccompProfile:
          type: RuntimeDefault
        # Hosts with SELinux: host directories and netlink need it. Without effect elsewhere.
        seLinuxOptions:
          level: s0
          type: spc_t
      containers:
        - name: weft
          # `make push IMAGE=registry.example.com/weft` sets this line. Without a registry, run
          # `make image` and load the image on every node: docs/install.md.
          image: localhost/weft:0.1.0
          imagePullPolicy: IfNotPresent
          # Metrics, by name, for a PodMonitor. With another METRICS_ADDR, change it here and in
          # the annotation above.
          ports:
            - name: metrics
              containerPort: 6782
          env:
            # Who this is. Weave's HOSTNAME works as well.
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # Where ConfigMap and Secret `weft` are.
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # An env block of Weave's manifest can be moved here as it is: its names are
            # taken, and `agent config --running` shows which have no effect. Most wanted,
            # with their defaults (all of them: docs/configuration.md):
            #
            # - name: IPALLOC_RANGE       # pod CIDR; unset: the cluster's own, else this one
            #   value: 10.32.0.0/12       # one of each family: 10.32.0.0/12,fd00:10::/48
            # - name: MTU                 # of pods; auto: that of the underlay minus overhead
            #   value: auto               # Weave's name: WEAVE_MTU
            # - name: UPLINK              # interface for traffic between nodes: eth1, ens*, a CIDR
            #   value: ""
            # - name: MASQUERADE          # off: no SNAT; your network routes the pod CIDR
            #   value: "on"
            # - name: KUBE_PEERS          # other nodes by address, instead of asking the API
            #   value: ""
            # - name: EXPECT_NPC          # 0: do not enforce network policies
            #   value: "1"
            # - name: ENCRYPTION          # of packets between nodes: prefer, later require
            #   value: "off"
            # - name: FORWARD_ACCEPT      # off: touch no other program's FORWARD chain
            #   value: auto
            # - name: FAST_PATH           # off: no eBPF; every packet passes the host's stack
            #   value: auto
            # - name: METRICS_ADDR        # off: no metrics
            #   value: "[::]:6782"
            # - name: KUBE_APISERVER      # the API server's own address, so that a start does
            #   value: ""                 # not need kube-proxy: https://192.0.2.1:6443
          # Measured: 13 to 15 MiB with three nodes, well below 1 % of a core when idle. No
          # limits: a throttled agent delays pods, a killed one starts none.
          resources:
            requests:
              cpu: 20m
              memory: 48Mi
          securityContext:
            # Nothing of `privileged`: no devices, no other process of the host, no module
            # loading (the kernel loads vxlan, bridge and nf_tables by itself).
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            capabilities:
              drop: [ALL]
              # Links, addresses, routes, nexthops and nftables of the host; parameters
              # below /proc/sys/net; reading iptables-legacy's FORWARD chain. It enters no
              # other namespace (the plugin does, as a process of the host), opens no raw
              # socket and mounts nothing: neither SYS_ADMIN nor NET_RAW is needed.
              # DAC_OVERRIDE: /opt/cni/bin often belongs to another user, as a tarball or an
              # installer has left it; without it, root may write nothing there.
              # Not BPF: old runtimes start no container that asks for it. The plugin loads the
              # programs of the fast path instead.
              add: [NET_ADMIN, DAC_OVERRIDE]
          # If HTTP_ADDR is changed, change the port here three times.
          startupProbe:
            # A start may wait for a disk, or long for an API server: ten minutes.
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: 6784
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            # The process answers at all. A network in trouble is no reason to restart.
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: 6784
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            # 200 once this node can start pods, else 503.
            httpGet:
              host: 127.0.0.1
              path: /status
              port: 6784
            periodSeconds: 5
            timeoutSeconds: 5
          # What the agent said last is shown by `kubectl describe pod`.
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: state
              mountPath: /var/lib/weft
            - name: run
              mountPath: /run/weft
            - name: cni-bin
              mountPath: /opt/cni/bin
            - name: cni-conf
              mountPath: /etc/cni/net.d
            - name: cni-cache
              mountPath: /var/lib/cni
            - name: sysctl-net
              mountPath: /host/proc/sys/net
      volumes:
        # Identity and ledger: survive reboots. Losing them makes a new node of this one.
        - name: state
          hostPath:
            path: /var/lib/weft
            type: DirectoryOrCreate
        # Leases and token: the plugin reads the token; vanishes with a reboot, as pods do.
        - name: run
          hostPath:
            path: /run/weft
            type: DirectoryOrCreate
        # The plugin `weft` is installed here: a process of the host, run by the runtime.
        - name: cni-bin
          hostPath:
            path: /opt/cni/bin
            type: DirectoryOrCreate
        # 10-weft.conflist, once pods can be served.
        - name: cni-conf
          hostPath:
            path: /etc/cni/net.d
            type: DirectoryOrCreate
        # Who has which interface, as runtime and plugins note it: used only where TAKEOVER is set.
        - name: cni-cache
          hostPath:
            path: /var/lib/cni
            type: DirectoryOrCreate
        # Forwarding, rp_filter and the like. A container's own /proc/sys is read-only.
        - name: sysctl-net
          hostPath:
            path: /proc/sys/net
            type: Directory
