{{- $name := .Release.Name }}
# A pod that stops asks whether its number is still wanted.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-scale
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [{{ $name }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-scale
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-scale }
subjects:
  - { kind: ServiceAccount, name: {{ if .Values.primaryService }}{{ $name }}{{ else }}default{{ end }}, namespace: {{ .Release.Namespace }} }
