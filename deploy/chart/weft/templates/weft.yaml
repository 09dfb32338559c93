{{- /* There is one manifest, that of `kubectl apply`. Here it gets your values. */ -}}
{{- include "weft.restoreSections" .Values -}}
{{- $space := .Release.Namespace -}}
{{- $file := ternary "files/cleanup.yaml" "files/daemonset.yaml" .Values.cleanup -}}
{{- range $text := splitList "\n---\n" (.Files.Get $file) -}}
{{- $object := fromYaml $text -}}
{{- if $object.kind -}}
{{- if $object.metadata.namespace }}{{ $_ := set $object.metadata "namespace" $space }}{{ end -}}
{{- range $object.subjects }}{{ $_ := set . "namespace" $space }}{{ end -}}
{{- if and (eq $object.kind "Role") $.Values.existingSecret -}}
{{- /* The key is a file then: no Secret is read or made. */ -}}
{{- $rules := list -}}
{{- range $object.rules }}{{ if not (has "secrets" .resources) }}{{ $rules = append $rules . }}{{ end }}{{ end -}}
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
