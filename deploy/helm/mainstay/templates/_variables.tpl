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
