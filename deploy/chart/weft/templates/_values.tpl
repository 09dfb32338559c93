{{/* Formats a value of `env` as a string. YAML parses off and no as `false`, and all numbers as
     floats. `false` becomes `off`, which every keyword or boolean variable of the agent accepts. */}}
{{- define "weft.text" -}}
{{- if kindIs "slice" . -}}
{{- $all := list -}}
{{- range . }}{{ $all = append $all (include "weft.text" .) }}{{ end -}}
{{- join "," $all -}}
{{- else if kindIs "float64" . -}}
{{- /* Not one condition: before Helm 3.10, `and` evaluates all its arguments. */ -}}
{{- if eq . (floor .) }}{{ int64 . }}{{ else }}{{ . }}{{ end -}}
{{- else if and (kindIs "bool" .) (not .) -}}
off
{{- else -}}
{{- . -}}
{{- end -}}
{{- end -}}

{{/* The value for the named variable when YAML has parsed `on`, `yes` or `true` as a boolean. Fails
     if the agent would reject it, so that the rollout does not start. */}}
{{- define "weft.true" -}}
{{- $choices := dict "METRICS_ADDR" "ADDRESS:PORT" "STATUS_ADDR" "ADDRESS:PORT" "SERVICE_HEALTH_ADDR" "ADDRESS:PORT" -}}
{{- $choices = merge $choices (dict "CANARY_SKIP" "all, or a list of paths" "MULTICAST" "all, or a list of namespaces" "POLICY_DNS_SERVERS" "a list of CIDRs" "NO_MASQUERADE_CIDRS" "a list of CIDRs") -}}
{{- $choices = merge $choices (dict "FIXED_ADDRESS_RANGES" "a list of NAMESPACE=CIDR" "LOAD_BALANCER_RANGE" "FIRST-LAST, or nodes" "NODE_PORT_ADDRESSES" "auto, primary, all, or a list of CIDRs") -}}
{{- $choices = merge $choices (dict "TAKEOVER_IGNORE_POLICIES" "a list of policy names" "REPLACE_CNI_PLUGIN" "the type of a CNI plugin, such as cilium-cni") -}}
{{- if hasKey $choices . }}{{ fail (printf "env.%s cannot be on or true: set it to %s" . (get $choices .)) }}{{ end -}}
{{- ternary "on" "true" (eq . "TAKEOVER") -}}
{{- end -}}

{{/* Helm drops a section that has only comments below it, and `helm upgrade --reuse-values` omits the
     sections that the previous chart lacks. This puts them back as empty maps. */}}
{{- define "weft.restoreSections" -}}
{{- range $section := list "env" "image" "cni" "podMonitor" "alerts" "dashboard" "crds" "rbac" -}}
{{- if not (get $ $section) }}{{ $_ := set $ $section dict }}{{ end -}}
{{- end -}}
{{- end -}}

{{- define "weft.namespace" -}}
{{- .Values.namespaceOverride | default .Release.Namespace -}}
{{- end -}}

{{/* Adds the entries of `add`, as strings, to the labels or annotations (`field`) of the metadata `to`. */}}
{{- define "weft.addMetadata" -}}
{{- range $name, $value := .add -}}
{{- if and (eq $.field "labels") (eq $name "name") -}}
{{- fail "podLabels and commonLabels cannot set `name`: the DaemonSet, the alerts and `kubectl weft` select by that label" -}}
{{- end -}}
{{- $text := ternary (toString $value) (include "weft.text" $value) (kindIs "bool" $value) -}}
{{- $_ := set $.to $.field (set (get $.to $.field | default dict) $name $text) -}}
{{- end -}}
{{- end -}}

{{/* Sets the affinity of `pod`. Every node selector term also gets the manifest's requirements, so that
     the label weft.io/agent=off still stops a node's agent. */}}
{{- define "weft.affinity" -}}
{{- $affinity := deepCopy .affinity -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- with .pod.affinity -}}
{{- $own := (first (get .nodeAffinity $required).nodeSelectorTerms).matchExpressions -}}
{{- $nodeAffinity := $affinity.nodeAffinity | default dict -}}
{{- $terms := (get $nodeAffinity $required | default dict).nodeSelectorTerms | default (list dict) -}}
{{- range $terms }}{{ $_ := set . "matchExpressions" (concat (.matchExpressions | default list) $own) }}{{ end -}}
{{- $_ := set $affinity "nodeAffinity" (set $nodeAffinity $required (dict "nodeSelectorTerms" $terms)) -}}
{{- end -}}
{{- $_ := set .pod "affinity" $affinity -}}
{{- end -}}

{{/* Appends `add` to the list at key `to` of `in`, replacing any entry with the same name. */}}
{{- define "weft.put" -}}
{{- $name := .add.name -}}
{{- $kept := list -}}
{{- range (get .in .to | default list) }}{{ if ne .name $name }}{{ $kept = append $kept . }}{{ end }}{{ end -}}
{{- $_ := set .in .to (append $kept .add) -}}
{{- end -}}

{{/* Prints the labels of a monitoring object, as JSON. `labels` take precedence over `defaults`. */}}
{{- define "weft.monitoringLabels" -}}
{{- $metadata := dict "labels" (.defaults | default dict) -}}
{{- include "weft.addMetadata" (dict "to" $metadata "field" "labels" "add" .root.Values.commonLabels) -}}
{{- merge (dict "name" "weft") (.labels | default dict) $metadata.labels | toJson -}}
{{- end -}}

{{/* Mounts the host directory `path`, if set, at the same path in every container, and sets `variable`. */}}
{{- define "weft.hostDir" -}}
{{- if .path -}}
{{- $volume := dict "name" .name "hostPath" (dict "path" .path "type" "DirectoryOrCreate") -}}
{{- include "weft.put" (dict "in" .pod "to" "volumes" "add" $volume) -}}
{{- range concat .pod.containers (.pod.initContainers | default list) -}}
{{- include "weft.put" (dict "in" . "to" "volumeMounts" "add" (dict "name" $.name "mountPath" $.path)) -}}
{{- include "weft.put" (dict "in" . "to" "env" "add" (dict "name" $.variable "value" $.path)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Applies the chart's values to a DaemonSet's pod template. */}}
{{- define "weft.pod" -}}
{{- $values := .values -}}
{{- $pod := .template.spec -}}
{{- with $values.tolerations }}{{ $_ := set $pod "tolerations" . }}{{ end -}}
{{- with $values.nodeSelector }}{{ $_ := set $pod "nodeSelector" (merge (deepCopy .) $pod.nodeSelector) }}{{ end -}}
{{- with $values.affinity }}{{ include "weft.affinity" (dict "pod" $pod "affinity" .) }}{{ end -}}
{{- range $values.extraVolumes }}{{ include "weft.put" (dict "in" $pod "to" "volumes" "add" .) }}{{ end -}}
{{- with $values.priorityClassName }}{{ $_ := set $pod "priorityClassName" . }}{{ end -}}
{{- $pullSecrets := list -}}
{{- range concat ($values.image.pullSecrets | default list) ($values.imagePullSecrets | default list) -}}
{{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}
{{- with $pullSecrets }}{{ $_ := set $pod "imagePullSecrets" (uniq .) }}{{ end -}}
{{- range $pod.volumes -}}
{{- if and (eq .name "cni-bin") $values.cni.binDir }}{{ $_ := set .hostPath "path" $values.cni.binDir }}{{ end -}}
{{- if and (eq .name "cni-conf") $values.cni.confDir }}{{ $_ := set .hostPath "path" $values.cni.confDir }}{{ end -}}
{{- end -}}
{{- $k3s := $values.cni.k3sFlannel | default false -}}
{{- $oldBin := $values.cni.oldBinDir | default (ternary "/var/lib/rancher/k3s/data/cni" "" $k3s) -}}
{{- $oldConf := $values.cni.oldConfDir | default (ternary "/var/lib/rancher/k3s/agent/etc/cni/net.d" "" $k3s) -}}
{{- include "weft.hostDir" (dict "pod" $pod "name" "old-cni-bin" "variable" "OLD_CNI_BIN_DIR" "path" $oldBin) -}}
{{- include "weft.hostDir" (dict "pod" $pod "name" "old-cni-conf" "variable" "OLD_CNI_CONF_DIR" "path" $oldConf) -}}
{{- with $values.existingSecret -}}
{{- $secret := dict "secretName" . "defaultMode" 256 "items" (list (dict "key" "key" "path" "key")) -}}
{{- include "weft.put" (dict "in" $pod "to" "volumes" "add" (dict "name" "cluster-key" "secret" $secret)) -}}
{{- end -}}
{{- range concat $pod.containers ($pod.initContainers | default list) -}}
{{- include "weft.container" (dict "values" $values "version" $.version "container" .) -}}
{{- end -}}
{{- /* Keep the scrape annotation in sync with METRICS_ADDR. */ -}}
{{- $port := regexFind "[0-9]+$" (include "weft.text" ($values.env.METRICS_ADDR | default "")) -}}
{{- if and $port .template.metadata.annotations -}}
{{- $_ := set .template.metadata.annotations "prometheus.io/port" $port -}}
{{- end -}}
{{- $metadata := .template.metadata -}}
{{- include "weft.addMetadata" (dict "to" $metadata "field" "annotations" "add" $values.podAnnotations) -}}
{{- include "weft.addMetadata" (dict "to" $metadata "field" "labels" "add" $values.commonLabels) -}}
{{- include "weft.addMetadata" (dict "to" $metadata "field" "labels" "add" $values.podLabels) -}}
{{- end -}}

{{- define "weft.container" -}}
{{- $container := .container -}}
{{- $env := .values.env -}}
{{- with .values.image -}}
{{- if or .repository .tag .digest -}}
{{- $name := .repository | default (regexReplaceAll "(:[^:/@]+)?(@.+)?$" $container.image "") -}}
{{- $image := printf "%s:%s" $name (.tag | default $.version) -}}
{{- if .digest }}{{ $image = printf "%s@%s" $image .digest }}{{ end -}}
{{- $_ := set $container "image" $image -}}
{{- end -}}
{{- if .pullPolicy }}{{ $_ := set $container "imagePullPolicy" .pullPolicy }}{{ end -}}
{{- end -}}
{{- if eq $container.name "weft" -}}
{{- with .values.resources }}{{ $_ := set $container "resources" . }}{{ end -}}
{{- end -}}
{{- with .values.envFrom }}{{ $_ := set $container "envFrom" . }}{{ end -}}
{{- range .values.extraVolumeMounts }}{{ $_ := set $container "volumeMounts" (append $container.volumeMounts .) }}{{ end -}}
{{- if .values.existingSecret -}}
{{- include "weft.put" (dict "in" $container "to" "env" "add" (dict "name" "PASSWORD_FILE" "value" "/etc/weft/key")) -}}
{{- $mount := dict "name" "cluster-key" "mountPath" "/etc/weft" "readOnly" true -}}
{{- include "weft.put" (dict "in" $container "to" "volumeMounts" "add" $mount) -}}
{{- end -}}
{{- $onWords := list "true" "on" "yes" "1" "enable" "enabled" -}}
{{- range $name, $value := $env -}}
{{- $entry := dict "name" $name -}}
{{- if kindIs "map" $value }}{{ $_ := set $entry "valueFrom" $value.valueFrom -}}
{{- else if and (kindIs "bool" $value) $value }}{{ $_ := set $entry "value" (include "weft.true" $name) -}}
{{- else if kindIs "invalid" $value }}{{ $_ := set $entry "value" "" -}}
{{- else }}{{ $_ := set $entry "value" (include "weft.text" $value) }}{{ end -}}
{{- /* A quoted `on` must pass the same check as the boolean. */ -}}
{{- if has (lower ($entry.value | default "")) $onWords }}{{ $_ := include "weft.true" $name }}{{ end -}}
{{- include "weft.put" (dict "in" $container "to" "env" "add" $entry) -}}
{{- end -}}
{{- /* Adjust the capabilities, ports and probes that depend on these variables. */ -}}
{{- if has (include "weft.text" ($env.FAST_PATH | default "") | lower) (concat $onWords (list "auto" "first-packet")) -}}
{{- $capabilities := $container.securityContext.capabilities -}}
{{- $_ := set $capabilities "add" (append $capabilities.add "BPF" | uniq) -}}
{{- end -}}
{{- $metrics := regexFind "[0-9]+$" (include "weft.text" ($env.METRICS_ADDR | default "")) -}}
{{- if $metrics }}{{ range $container.ports }}{{ $_ := set . "containerPort" (int $metrics) }}{{ end }}{{ end -}}
{{- $http := include "weft.text" ($env.HTTP_ADDR | default "") -}}
{{- if $http -}}
{{- range list "startupProbe" "livenessProbe" "readinessProbe" -}}
{{- with get $container . -}}
{{- $_ := set .httpGet "port" (regexFind "[0-9]+$" $http | int) -}}
{{- $_ := set .httpGet "host" (regexReplaceAll ":[0-9]+$" $http "" | trimAll "[]") -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
