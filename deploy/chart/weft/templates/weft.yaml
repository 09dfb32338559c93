{{- /* Loads the same manifest that `kubectl apply` uses, and applies the chart's values to it. */ -}}
{{- include "weft.restoreSections" .Values -}}
{{- $namespace := .Release.Namespace -}}
{{- $file := ternary "files/cleanup.yaml" "files/daemonset.yaml" .Values.cleanup -}}
{{- range $text := splitList "\n---\n" (.Files.Get $file) -}}
{{- $object := fromYaml $text -}}
{{- if $object.kind -}}
{{- if $object.metadata.namespace }}{{ $_ := set $object.metadata "namespace" $namespace }}{{ end -}}
{{- range $object.subjects }}{{ $_ := set . "namespace" $namespace }}{{ end -}}
{{- if and (eq $object.kind "Role") $.Values.existingSecret -}}
{{- /* The key is mounted as a file, so the agent needs no Secret other than the BGP passwords. */ -}}
{{- $rules := list -}}
{{- range $object.rules }}{{ if not (has "secrets" .resources) }}{{ $rules = append $rules . }}{{ end }}{{ end -}}
{{- if or ($.Values.env).LOAD_BALANCER ($.Values.env).LOAD_BALANCER_RANGE -}}
{{- $rules = append $rules (fromYaml "{apiGroups: [''], resources: [secrets], resourceNames: [weft-bgp], verbs: [get]}") -}}
{{- end -}}
{{- $_ := set $object "rules" $rules -}}
{{- end -}}
{{- if eq $object.kind "DaemonSet" -}}
{{- include "weft.pod" (dict "template" $object.spec.template "values" $.Values "version" $.Chart.AppVersion) -}}
{{- if and $.Values.updateStrategy (not $.Values.cleanup) }}{{ $_ := set $object.spec "updateStrategy" $.Values.updateStrategy }}{{ end -}}
{{- end }}
---
{{ toYaml $object }}
{{- end -}}
{{- end }}
