# Alerts and recording rules for Prometheus: one of its `rule_files`; with its operator, the `spec`
# of a PrometheusRule. What the agent finds wrong it says itself: `agent status` on that node.
#
# `runbook_url` is a path in weft's repository, since this file does not know where yours is. Those of
# a release have its address in front. To make links of them yourself, with your address and version:
#   sed -i 's|runbook_url: docs/|runbook_url: https://HOST/OWNER/weft/blob/VERSION/docs/|' alerts.yaml
groups:
  - name: weft
    rules:
      - alert: WeftAgentDown
        # By the label of the agents' pods; by the job, which may be that of a PodMonitor `weft`; and,
        # where neither says so, because they have answered as agents before.
        expr: >-
          up{name="weft"} == 0
          or up{job=~"(.*/)?weft"} == 0
          or (up == 0 and on (job, instance) max_over_time(weft_uptime_seconds[2d:1h]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No weft agent answers at {{ $labels.instance }}
          runbook_url: docs/conditions.md#agentsilent
          description: >-
            If the agent's pod there is ready, only TCP 6782 is closed to Prometheus
            (docs/ports.md). If not, running pods keep their network, and new ones cannot start
            there. Do: kubectl -n kube-system get pod -l name=weft -o wide
      - alert: WeftAgentRestarts
        # One that is killed soon after each start answers now and then, which ends the alert above
        # before it comes.
        expr: resets(weft_uptime_seconds[1h]) >= 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: weft's agent at {{ $labels.instance }} starts again and again
          runbook_url: docs/conditions.md#agentsilent
          description: >-
            New pods there wait while it is away. Do: kubectl -n kube-system describe pod POD, and
            kubectl -n kube-system logs --previous POD
      - alert: WeftBroken
        # WeftPodsCutOff already pages for a node that is cut off or has no addresses.
        expr: weft_health == 2 unless on (instance) ALERTS{alertname="WeftPodsCutOff"}
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: weft is broken at {{ $labels.instance }}
          runbook_url: docs/conditions.md#{{ with printf "weft_condition{instance='%s',health='broken'}" $labels.instance | query }}{{ . | sortByLabel "reason" | first | label "reason" | toLower }}{{ end }}
          description: >-
            weft_condition{health="broken"} names the reasons. Do: agent status, on that node
      - alert: WeftPodsCutOff
        # Requests for addresses end and come again, and AddressWanted with them.
        expr: >-
          weft_condition{reason=~"DataPath|NoUnderlay|ForwardDrop|RouteOverlap|ConntrackFull|Exhausted|ServiceSilent"}
          or max_over_time(weft_condition{reason="AddressWanted"}[2m])
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "weft: {{ $labels.reason }} at {{ $labels.instance }}"
          runbook_url: docs/conditions.md#{{ $labels.reason | toLower }}
          description: >-
            Pods there lose packets or reach no service, or new ones get no address. Do: agent
            status, on that node
      - alert: WeftPacketsLost
        # Some of them. What loses all has alerts of its own.
        expr: >-
          rate(weft_overlay_probe_total{result="lost"}[10m])
          / ignoring (result) rate(weft_overlay_probe_total{result="sent"}[10m])
          > 0.03
          unless on (instance) weft_condition{reason="DataPath"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "weft: packets are lost between {{ $labels.instance }} and other nodes"
          runbook_url: docs/troubleshooting.md#all-works-but-slowly
          description: >-
            All works, but slowly. Do: ip -s link, and ethtool -S DEVICE, on that node
      - alert: WeftDetour
        # No packet is lost, so nothing else tells that a path between two nodes stays broken.
        expr: weft_overlay_detours > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "weft: packets from {{ $labels.instance }} go through a third node"
          runbook_url: docs/conditions.md#detour
          description: >-
            The direct tunnel to another node fails. Pods are well, but their packets take longer
            and load the third node. Do: agent status, on that node. It names both others
      - alert: WeftDegraded
        # Not beside WeftPodsCutOff. What makes all nodes degraded at once has one alert of its own.
        expr: >-
          weft_health == 1
          and on (instance) weft_condition{health="degraded", reason!~"PeerDead|AddressesLow"}
          unless on (instance) ALERTS{alertname="WeftPodsCutOff", alertstate="firing"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: weft is degraded at {{ $labels.instance }}
          runbook_url: docs/conditions.md#{{ with printf "weft_condition{instance='%s',health='degraded',reason!~'PeerDead|AddressesLow'}" $labels.instance | query }}{{ . | sortByLabel "reason" | first | label "reason" | toLower }}{{ end }}
          description: >-
            weft_condition{health="degraded"} names the reasons. Do: agent status, on that node.
            If it is PolicyStale on all nodes at once, only the API server is away
      - alert: WeftPeerDead
        # Prometheus may have forgotten a node that is gone: then WeftAgentDown does not tell of it.
        expr: count(weft_condition{reason="PeerDead"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "weft: a node does not answer the others"
          runbook_url: docs/conditions.md#peerdead
          description: >-
            Its agent is silent; its pods may be well. Do: agent status, on a node with
            weft_condition{reason="PeerDead"}. It names the silent node
      - alert: WeftAddressesNearlyUsedUp
        # A lease has an address of each family: the smaller range counts.
        expr: >-
          sum(weft_ipam_leases)
          > 0.9 * min(max by (family) (weft_ipam_usable_addresses) > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: More than 90 % of the pod network's addresses are in use
          runbook_url: docs/conditions.md#addresseslow
          description: >-
            Pods will not start without an address. Do: agent grow RANGE, after checking that
            kube-proxy's clusterCIDR holds it: it cannot be taken back
  # For queries and alerts of your own, and for keeping little for long: docs/metrics.md.
  - name: weft.rules
    rules:
      - record: cluster:weft_health:max
        expr: max(weft_health)
      - record: reason:weft_condition:count
        expr: count by (reason, health) (weft_condition)
      - record: state:weft_overlay_probe_peers:sum
        expr: sum by (state) (weft_overlay_probe_peers)
      - record: cluster:weft_overlay_detours:sum
        expr: sum(weft_overlay_detours)
      - record: instance:weft_overlay_probe_lost:ratio_rate10m
        expr: >-
          rate(weft_overlay_probe_total{result="lost"}[10m])
          / ignoring (result) (rate(weft_overlay_probe_total{result="sent"}[10m]) > 0)
      - record: cluster:weft_ipam_leases:ratio
        expr: sum(weft_ipam_leases) / min(max by (family) (weft_ipam_usable_addresses) > 0)
      - record: cluster:weft_cni_add_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (le) (rate(weft_cni_add_seconds_bucket[5m]))) >= 0
      - record: direction:weft_policy_refused_packets:rate5m
        expr: sum by (direction) (rate(weft_policy_refused_packets_total[5m]))
