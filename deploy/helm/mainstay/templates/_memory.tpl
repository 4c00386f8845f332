{{/* The memory of the container and the setting storage.memory_limit follow each other, unless the values give both. */}}

{{/* Takes a size, and the units that are decimal where it comes from. Returns whole MiB, or nothing if it is no size. */}}
{{- define "mainstay.mebibytes" }}
{{- $text := first . | toJson | trimAll "\" " }}
{{- $number := regexFind `^[0-9]*\.?[0-9]+(e\+?[0-9]+)?` $text }}
{{- $unit := trimPrefix $number $text | trim | lower }}
{{- $power := get (dict "" 0 "b" 0 "k" 1 "m" 2 "g" 3 "t" 4) (trunc 1 $unit) }}
{{- if and $number (kindIs "int" $power) }}
{{- $bytes := float64 $number }}
{{- $base := ternary 1000 1024 (regexMatch (last .) $unit) }}
{{- range until $power }}{{ $bytes = mulf $bytes $base }}{{ end }}
{{- divf $bytes 1048576 | floor | int64 }}
{{- end }}
{{- end }}

{{/* Takes the values and `requests` or `limits`. Returns that memory of the container in MiB, or nothing. */}}
{{- define "mainstay.containerMemory" }}
{{- $memory := get (default dict (get (default dict (first .).resources) (last .))) "memory" }}
{{- if $memory }}{{ include "mainstay.mebibytes" (list $memory "^[kmgt]$") }}{{ end }}
{{- end }}

{{/* storage.memory_limit in MiB, or nothing if it is not among the settings. */}}
{{- define "mainstay.memorySetting" }}
{{- range include "mainstay.variables" (list "mainstay" (default dict .Values.settings)) | fromYamlArray }}
{{- if eq .name "MAINSTAY__STORAGE__MEMORY_LIMIT" }}{{ include "mainstay.mebibytes" (list .value "^[kmgt]b$") }}{{ end }}
{{- end }}
{{- end }}

{{/* What the chart sets storage.memory_limit to in MiB, if anything. The buffers of a busy node can take twice as much again. */}}
{{- define "mainstay.derivedMemorySetting" }}
{{- $limit := include "mainstay.containerMemory" (list .Values "limits") }}
{{- if and $limit (not (include "mainstay.memorySetting" .)) }}
{{- max 16 (min 256 (div $limit 2)) (div $limit 3) }}
{{- end }}
{{- end }}

{{/* The resources of the container, always with a request for memory. */}}
{{- define "mainstay.resources" }}
{{- $setting := include "mainstay.memorySetting" . }}
{{- $limit := include "mainstay.containerMemory" (list .Values "limits") }}
{{- if and $setting $limit (lt (int64 $limit) (add $setting 64)) }}
{{- $text := "storage.memory_limit of %s MiB does not fit into resources.limits.memory; raise that to at least %dMi, or remove one of the two" }}
{{- fail (printf $text $setting (add $setting 64)) }}
{{- end }}
{{- $request := add (coalesce $setting (include "mainstay.derivedMemorySetting" .) 256) 256 }}
{{- if $limit }}{{ $request = min $request $limit }}{{ end }}
{{- merge (deepCopy (default dict .Values.resources)) (dict "requests" (dict "memory" (printf "%dMi" $request))) | toJson }}
{{- end }}
