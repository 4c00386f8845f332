{{/* Takes a key and its value, and lists an environment variable for each setting in it. */}}
{{- define "mainstay.variables" }}
{{- $key := first . }}
{{- $value := last . }}
{{- if kindIs "map" $value }}
{{- range $part, $inner := $value }}
{{- include "mainstay.variables" (list (print $key "." $part) $inner) }}
{{- end }}
{{- else if not (kindIs "invalid" $value) }}
{{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
{{- /* Helm would print a large number with an exponent. */}}
{{- if not (kindIs "string" $value) }}{{ $value = toJson $value }}{{ end }}
- { name: {{ $key | replace "." "__" | upper }}, value: {{ quote $value }} }
{{- end }}
{{- end }}

{{/* The port of the setting listen.etcd, or nothing if that is not set. */}}
{{- define "mainstay.etcdPort" }}
{{- range include "mainstay.variables" (list "mainstay" (default dict .Values.settings)) | fromYamlArray }}
{{- if and (eq .name "MAINSTAY__LISTEN__ETCD") .value }}
{{- regexFind `[0-9\]]:[0-9]+$` .value | splitList ":" | last | default 2379 }}
{{- end }}
{{- end }}
{{- end }}
