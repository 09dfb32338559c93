# Prometheus alerting and recording rules. Add this file to `rule_files`, or with the Prometheus
# Operator, use it as the `spec` of a PrometheusRule. For details, run `kubectl weft status --all`.
#
# `runbook_url` is a path in weft's repository, because this file does not know the repository's
# URL. The file in a release has full URLs. To create them yourself, fill in your URL and version:
#   sed -i 's|runbook_url: docs/|runbook_url: https://HOST/OWNER/weft/blob/VERSION/docs/|' alerts.yaml
groups:
  # One fault often shows on many nodes. So a recording rule selects the affected nodes, and the
  # alert after it counts them. Keep the rules in one group, which Prometheus evaluates in order.
  #
  # `X and count_over_time(X[3m:15s]) >= 12` is `for: 3m` for each node. With `for` on the count,
  # nodes that fail briefly one after another, as in a rollout, would add up to an alert.
  - name: weft
    rules:
      - record: instance:weft_agent_down:active
        # Identifies agents by their pod label; by the job name, which may come from a PodMonitor
        # `weft`; or, failing both, by the target having exported weft metrics before.
        expr: >-
          up{name="weft"} == 0
          or up{job=~"(.*/)?weft"} == 0
          or (up == 0 and on (job, instance) max_over_time(weft_uptime_seconds[2d:1h]))
      - record: cluster:weft_agent_down:majority
        # Waits a minute less than the alert, because the targets are not scraped at the same time.
        expr: >-
          count by (cluster) (instance:weft_agent_down:active
          and count_over_time(instance:weft_agent_down:active[4m:15s]) >= 16) > 1
          unless count by (cluster) (instance:weft_agent_down:active) <= count by (cluster) (weft_health)
      - alert: WeftAgentDown
        # Machines fail independently, so each has its own alert, and one that stays down does not
        # hide the next. If most agents are down, they have a common cause and a single alert.
        expr: >-
          (instance:weft_agent_down:active
          and count_over_time(instance:weft_agent_down:active[5m:15s]) >= 20
          unless on (cluster) cluster:weft_agent_down:majority)
          or (count by (cluster, namespace, job) (instance:weft_agent_down:active
          and count_over_time(instance:weft_agent_down:active[5m:15s]) >= 20)
          and on (cluster) cluster:weft_agent_down:majority)
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ with $labels.instance }}weft agent at {{ . }} is{{ else }}Most weft agents are{{ end }}
            down or unreachable
          runbook_url: docs/conditions.md#agentsilent
          description: >-
            If the node's agent pod is ready, Prometheus just cannot reach TCP port 6782
            (docs/ports.md). Otherwise, running pods keep their network, but new pods cannot start
            on the node. To check, run `kubectl -n kube-system get pod -l name=weft -o wide`.

      - record: instance:weft_agent_restarts:active
        # An agent that is killed soon after each start still answers some scrapes, which resets
        # WeftAgentDown before it fires.
        expr: resets(weft_uptime_seconds[1h]) >= 3
      - alert: WeftAgentRestarts
        expr: >-
          count by (cluster, namespace, job) (instance:weft_agent_restarts:active
          and count_over_time(instance:weft_agent_restarts:active[1m:15s]) >= 4)
        labels:
          severity: warning
        annotations:
          summary: weft agent is restarting repeatedly on {{ $value }} node(s)
          runbook_url: docs/conditions.md#agentsilent
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_agent_restarts:active{cluster=%q})"
            $labels.cluster | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            New pods on a node cannot start while its agent is down. To find the cause, run
            `kubectl -n kube-system describe pod POD` and
            `kubectl -n kube-system logs --previous POD`.

      - record: instance:weft_pods_cut_off:active
        expr: >-
          weft_condition{reason=~"PodPathFailing|DataPath|NoUnderlay|ForwardDrop|RouteOverlap|ConntrackFull|ServiceSilent|ServiceRulesFailed"}
        labels:
          impact: traffic
      - record: instance:weft_pods_cut_off:active
        # AddressWanted flaps as address requests end and are retried, hence max_over_time.
        expr: >-
          weft_condition{reason="Exhausted"}
          or max_over_time(weft_condition{reason="AddressWanted"}[2m])
        labels:
          impact: addresses
      - record: instance:weft_pods_cut_off:for3m
        expr: >-
          instance:weft_pods_cut_off:active
          and count_over_time(instance:weft_pods_cut_off:active[3m:15s]) >= 12
      - alert: WeftPodsCutOff
        # Not split by reason, because one fault causes different reasons on a node and its peers.
        # A node without a network cannot get addresses either, which is the same fault.
        expr: >-
          count by (cluster, namespace, job, impact) (count without (reason, health) (
          instance:weft_pods_cut_off:for3m
          unless (instance:weft_pods_cut_off:for3m{reason="AddressWanted"}
          and on (cluster, instance) instance:weft_pods_cut_off:for3m{impact="traffic"})))
        labels:
          severity: critical
        annotations:
          summary: >-
            weft: pods on {{ $value }} node(s) {{ if eq $labels.impact "traffic" }}lose packets or
            cannot reach Services{{ else }}cannot get an IP address{{ end }}
          # Prefers a cause to the reasons that are often its symptoms.
          runbook_url: docs/conditions.md#{{ with printf "instance:weft_pods_cut_off:for3m{cluster=%[1]q,impact=%[2]q,reason!~'AddressWanted|DataPath|PodPathFailing|ServiceSilent'} or on () instance:weft_pods_cut_off:for3m{cluster=%[1]q,impact=%[2]q}" $labels.cluster $labels.impact | query }}{{ . | sortByLabel "reason" | first | label "reason" | toLower }}{{ end }}
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_pods_cut_off:for3m{cluster=%q,impact=%q})"
            $labels.cluster $labels.impact | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            Reasons:{{ range printf "count by (reason) (instance:weft_pods_cut_off:for3m{cluster=%q,impact=%q})"
            $labels.cluster $labels.impact | query | sortByLabel "reason" }} {{ .Labels.reason }}{{ end }}.
            Run `kubectl weft status --all`, and start with a node that is BROKEN, if any.

      - record: instance:weft_broken:active
        # WeftPodsCutOff already pages for a node that is cut off or has no addresses.
        expr: weft_health == 2 unless on (cluster, instance) instance:weft_pods_cut_off:active
      - alert: WeftBroken
        expr: >-
          count by (cluster, namespace, job) (instance:weft_broken:active
          and count_over_time(instance:weft_broken:active[3m:15s]) >= 12)
        labels:
          severity: critical
        annotations:
          summary: weft is broken on {{ $value }} node(s)
          runbook_url: docs/conditions.md#{{ with printf "weft_condition{health='broken'} and on (cluster, instance) instance:weft_broken:active{cluster=%q}" $labels.cluster | query }}{{ . | sortByLabel "reason" | first | label "reason" | toLower }}{{ end }}
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_broken:active{cluster=%q})"
            $labels.cluster | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            The metric weft_condition{health="broken"} lists the reasons. Run
            `kubectl weft status --all`.

      - record: instance:weft_packets_lost:active
        # Partial packet loss. Total loss is covered by other alerts.
        expr: >-
          rate(weft_overlay_probe_total{result="lost"}[10m])
          / ignoring (result) rate(weft_overlay_probe_total{result="sent"}[10m])
          > 0.03
          unless on (cluster, instance) weft_condition{reason="DataPath"}
      - alert: WeftPacketsLost
        expr: >-
          count by (cluster, namespace, job) (instance:weft_packets_lost:active
          and count_over_time(instance:weft_packets_lost:active[10m:15s]) >= 40)
        labels:
          severity: warning
        annotations:
          summary: "weft: packet loss between {{ $value }} node(s) and their peers"
          runbook_url: docs/troubleshooting.md#high-latency-or-packet-loss
          description: >-
            Nodes:{{ range $i, $_ := printf "sort_desc(instance:weft_packets_lost:active{cluster=%q})"
            $labels.cluster | query }}{{ if lt $i 5 }}
            {{ .Labels.instance }} ({{ humanizePercentage .Value }}){{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            Connections work, but slowly. Run `ip -s link` and `ethtool -S DEVICE` on the first
            node, which loses the most.

      - record: instance:weft_detour:active
        # A detour loses no packets, so no other alert reports that the direct path is still broken.
        expr: weft_overlay_detours > 0
      - alert: WeftDetour
        expr: >-
          count by (cluster, namespace, job) (instance:weft_detour:active
          and count_over_time(instance:weft_detour:active[30m:15s]) >= 120)
        labels:
          severity: warning
        annotations:
          summary: "weft: traffic from {{ $value }} node(s) is relayed through a third node"
          runbook_url: docs/conditions.md#detour
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_detour:active{cluster=%q})"
            $labels.cluster | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            The direct tunnel to a peer is failing. Pods remain reachable, but with higher latency
            and extra load on the relay. Run `agent status` on one of the nodes to see the peer and
            the relay.

      - record: instance:weft_degraded:active
        # Leaves out the nodes that WeftPodsCutOff reports, and the reasons with their own alerts.
        expr: >-
          weft_health == 1
          and on (cluster, instance) (weft_condition{health="degraded", reason!~"PeerDead|AddressesLow|FirewallOpen"}
          unless (weft_condition{reason="BgpSessionDown"} and on (cluster, instance) weft_bgp_session_up == 0))
          unless on (cluster, instance) instance:weft_pods_cut_off:for3m
      - alert: WeftDegraded
        expr: >-
          count by (cluster, namespace, job) (instance:weft_degraded:active
          and count_over_time(instance:weft_degraded:active[15m:15s]) >= 60)
        labels:
          severity: warning
        annotations:
          summary: weft is degraded on {{ $value }} node(s)
          runbook_url: docs/conditions.md#{{ with printf "weft_condition{health='degraded',reason!~'PeerDead|AddressesLow|FirewallOpen'} and on (cluster, instance) instance:weft_degraded:active{cluster=%q}" $labels.cluster | query }}{{ . | sortByLabel "reason" | first | label "reason" | toLower }}{{ end }}
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_degraded:active{cluster=%q})"
            $labels.cluster | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            The metric weft_condition{health="degraded"} lists the reasons. Run
            `kubectl weft status --all`. If all nodes report PolicyStale at once, the cause is an
            API server outage.

      - alert: WeftPeerDead
        # Prometheus may have dropped the target of a node that is gone, so WeftAgentDown would not
        # fire.
        expr: count(weft_condition{reason="PeerDead"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "weft: a node is not responding to its peers"
          runbook_url: docs/conditions.md#peerdead
          description: >-
            The node's agent is not responding; its pods may still be healthy. To see which node it
            is, run `agent status` on a node that reports weft_condition{reason="PeerDead"}.

      - alert: WeftAddressesNearlyUsedUp
        # A lease takes one address from each IP family, so the smaller range is the limit.
        expr: >-
          sum(weft_ipam_leases)
          > 0.9 * min(max by (family) (weft_ipam_usable_addresses) > 0)
          unless on () instance:weft_pods_cut_off:for3m{reason="Exhausted"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: More than 90% of the addresses in the pod CIDR are in use
          runbook_url: docs/conditions.md#addresseslow
          description: >-
            New pods cannot start once the addresses run out. Add a range with `agent grow RANGE`.
            This cannot be undone, so first check that kube-proxy's clusterCIDR contains the range.

      - alert: WeftAddressPoolNearlyExhausted
        # Pools of up to 8 addresses are usually reserved for specific Services and meant to be full.
        expr: max by (pool, family) (weft_address_pool_used / (weft_address_pool_size > 8)) >= 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "weft: at least 90% of the {{ $labels.family }} addresses of the pool {{ $labels.pool }} are in use"
          runbook_url: docs/conditions.md#loadbalancerpending
          description: >-
            New Services of type LoadBalancer stay pending once the addresses run out. Extend the
            pool. `agent status load-balancer` shows what uses each address.

      - record: instance:weft_bgp_session_down:active
        expr: weft_bgp_session_up == 0
      - alert: WeftBgpSessionDown
        expr: >-
          count by (cluster, namespace, job, router) (instance:weft_bgp_session_down:active
          and count_over_time(instance:weft_bgp_session_down:active[5m:15s]) >= 20)
        labels:
          severity: warning
        annotations:
          summary: "weft: the BGP session to {{ $labels.router }} is down on {{ $value }} node(s)"
          runbook_url: docs/conditions.md#bgpsessiondown
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_bgp_session_down:active{cluster=%q,router=%q})"
            $labels.cluster $labels.router | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            They cannot announce routes to this router. Run `agent status load-balancer` on one of
            them to see why.

      - record: instance:weft_virtual_ips_flapping:active
        # Counts events, not addresses, because one failover can move many addresses. A drop in pool
        # usage is a deleted Service, not a move.
        expr: >-
          resets(weft_virtual_ips_owned[1h])
          - sum without (pool, family) (resets(weft_address_pool_used[1h])) >= 5
          and changes(weft_virtual_ip_acquisitions_total[1h]) >= 5
      - alert: WeftVirtualIpsFlapping
        expr: >-
          count by (cluster, namespace, job) (instance:weft_virtual_ips_flapping:active
          and count_over_time(instance:weft_virtual_ips_flapping:active[1m:15s]) >= 4)
        labels:
          severity: warning
        annotations:
          summary: "weft: virtual IPs keep moving to and from {{ $value }} node(s)"
          runbook_url: docs/metrics.md#load-balancer
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_virtual_ips_flapping:active{cluster=%q})"
            $labels.cluster | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            Each move can stall connections. Unless nodes are being drained or rebooted, look for a
            flapping link or packet loss on the nodes' LAN.

      - record: instance:weft_firewall_open:active
        expr: weft_firewall_open == 1
      - alert: WeftFirewallOpen
        expr: >-
          count by (cluster, namespace, job) (instance:weft_firewall_open:active
          and count_over_time(instance:weft_firewall_open:active[5m:15s]) >= 20)
        labels:
          severity: critical
        annotations:
          summary: "weft: no firewall on {{ $value }} node(s), although the cluster enforces one"
          runbook_url: docs/conditions.md#firewallopen
          description: >-
            Nodes:{{ range $i, $_ := printf "count by (instance) (instance:weft_firewall_open:active{cluster=%q})"
            $labels.cluster | query | sortByLabel "instance" }}{{ if lt $i 5 }}
            {{ .Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}.
            Everyone can reach all of their ports. `kubectl weft firewall status` shows why.

  # Aggregates for your own queries and alerts, and for long-term storage of few series:
  # docs/metrics.md.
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
