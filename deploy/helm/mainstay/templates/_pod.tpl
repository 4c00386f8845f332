{{/* The image, always with a tag or a digest. A registry can have a port. */}}
{{- define "mainstay.image" }}
{{- .Values.image }}{{ if not (contains ":" (base .Values.image)) }}:{{ .Chart.AppVersion }}{{ end }}
{{- end }}

{{/* The service account. The namespace's default one gets no rights beyond this release. */}}
{{- define "mainstay.account" }}
{{- if or .Values.primaryService .Values.zones .Values.serviceAccountAnnotations }}{{ .Release.Name }}{{ else }}default{{ end }}
{{- end }}

{{/* What the Pod Security level "restricted" demands of a container. */}}
{{- define "mainstay.restricted" -}}
{ allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
{{- end }}

{{/* Selects the nodes. If the chart is a dependency, the pods of its parent have the same `app.kubernetes.io/instance`. */}}
{{- define "mainstay.nodes" -}}
{ mainstay/cluster: {{ quote .Release.Name }} }
{{- end }}
