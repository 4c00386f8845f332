{{- if .Values.primaryService }}
{{- $name := .Release.Name }}
# The container label-primary moves the label that this Service selects.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-primary
spec:
  selector: { app.kubernetes.io/instance: {{ $name }}, mainstay/role: primary }
  # A primary with a full disk is not ready, but clients still have to read and delete.
  publishNotReadyAddresses: true
  ports:
    - { name: client, port: 7400 }
    - { name: http, port: 7402 }
    {{- with include "mainstay.etcdPort" . }}
    - { name: etcd, port: {{ . }} }
    {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: {{ include "mainstay.votingPods" . | splitList " " | toJson }}
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
{{- end }}
