{{/* `helm upgrade --reuse-values` ignores values.yaml, so the defaults are here. */}}

{{/* The number of pods. Without the value, an upgrade keeps what an autoscaler or an operator has chosen. */}}
{{- define "mainstay.replicas" }}
{{- if kindIs "invalid" .Values.replicas }}
{{- dig "spec" "replicas" 3 (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) }}
{{- else if regexMatch "^([0-9]|1[0-6])$" (toString .Values.replicas) }}
{{- .Values.replicas }}
{{- else }}
{{- fail "replicas must be 0 to 16" }}
{{- end }}
{{- end }}

{{/* The number of pods that vote, if there are that many. */}}
{{- define "mainstay.voters" }}
{{- $voters := ternary 3 .Values.voters (kindIs "invalid" .Values.voters) | toString }}
{{- if not (regexMatch "^[13579]$" $voters) }}{{ fail "voters must be 1, 3, 5, 7 or 9" }}{{ end }}
{{- $voters }}
{{- end }}

{{/* The names of the pods that can become the primary. */}}
{{- define "mainstay.votingPods" }}
{{- range $i := until (include "mainstay.voters" . | int) }}{{ if $i }} {{ end }}{{ $.Release.Name }}-{{ add1 $i }}{{ end }}
{{- end }}
