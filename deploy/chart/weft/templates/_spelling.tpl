{{/* Warns about each name in `env` that the agent does not read. The known names come from the
     schema, through a symlink in files/, because Helm hides values.schema.json itself from templates. */}}
{{- define "weft.envWarnings" -}}
{{- $known := (.Files.Get "files/schema.json" | fromJson).properties.env.properties -}}
{{- range $name, $_ := .Values.env -}}
{{- if not (hasKey $known $name) }}

WARNING: env.{{ $name }} is not a setting of weft.
{{- with include "weft.closestName" (dict "name" $name "known" (keys $known | sortAlpha)) }} Did you mean {{ . }}?{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The name in `known` that `name` is probably a misspelling of, or nothing. */}}
{{- define "weft.closestName" -}}
{{- $typed := regexReplaceAll "^(WEFT|WEAVE)_|_" .name "" -}}
{{- $synonyms := dict "PODCIDR" "IPALLOC_RANGE" "CLUSTERCIDR" "IPALLOC_RANGE" "PODSUBNET" "IPALLOC_RANGE" "IFACE" "UPLINK" "IPMASQ" "MASQUERADE" -}}
{{- $best := get $synonyms $typed -}}
{{- if not $best -}}
{{- $limit := ternary 3 2 (ge (len $typed) 8) -}}
{{- range .known -}}
{{- $distance := include "weft.editDistance" (list $typed (replace "_" "" .)) | atoi -}}
{{- if lt $distance $limit }}{{ $best = . }}{{ $limit = $distance }}{{ end -}}
{{- end -}}
{{- end -}}
{{- $best -}}
{{- end -}}

{{/* The number of insertions, deletions, substitutions and adjacent swaps between two words. */}}
{{- define "weft.editDistance" -}}
{{- $a := splitList "" (first .) -}}
{{- $b := splitList "" (last .) -}}
{{- $older := list -}}
{{- $previous := until (add1 (len $b) | int) -}}
{{- range $i, $x := $a -}}
{{- $row := list (add1 $i) -}}
{{- range $j, $y := $b -}}
{{- $cost := min (add1 (last $row)) (add1 (index $previous (add1 $j))) (add (index $previous $j) (ternary 0 1 (eq $x $y))) -}}
{{- if and $i $j }}{{ if and (eq $x (index $b (sub $j 1))) (eq $y (index $a (sub $i 1))) -}}
{{- $cost = min $cost (add1 (index $older (sub $j 1))) -}}
{{- end }}{{ end -}}
{{- $row = append $row $cost -}}
{{- end -}}
{{- $older = $previous }}{{ $previous = $row -}}
{{- end -}}
{{- last $previous -}}
{{- end -}}
