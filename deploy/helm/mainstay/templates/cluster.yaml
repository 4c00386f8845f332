{{- $name := .Release.Name }}
{{- /* Kubernetes adds 11 characters to it for a label of the pods, and would create none. */}}
{{- if gt (len $name) 52 }}{{ fail "the name of the release can have at most 52 characters" }}{{ end }}
{{- $certificate := ternary "/tls/$(POD).crt" "/tls/node.crt" (default false .Values.certificatePerPod) }}
{{- $replicas := include "mainstay.replicas" . | int }}
{{- $voters := include "mainstay.voters" . | int }}
{{- /* The pods that create the cluster. From three pods on, scaling does not change the pod template, so it restarts nothing. */}}
{{- $founders := min 3 $voters (default 3 $replicas) | int }}
{{- $checkUrl := printf "%s://127.0.0.1:7402/primary" (ternary "http" "https" (empty .Values.tlsSecret)) }}
{{- $settings := include "mainstay.variables" (list "mainstay" (default dict .Values.settings)) }}
{{- $etcdPort := include "mainstay.etcdPort" . }}
{{- $insecure := regexMatch `name: MAINSTAY__LISTEN__INSECURE, value: " *true` $settings }}
{{- /* The Secret with credentials can hold any variable, so the chart cannot know what it sets. */}}
{{- if not (or .Values.tlsSecret .Values.credentialsSecret $insecure (contains "name: MAINSTAY__TLS__CERT," $settings)) }}
{{- fail "the nodes would not start without TLS; set tlsSecret, or settings.listen.insecure=true to let everybody in the network read and write" }}
{{- end }}
{{- if and .Values.keySecret (contains "name: MAINSTAY__ARCHIVE__KEY_FILE," $settings) }}
{{- fail "keySecret sets archive.key_file; remove that key from settings" }}
{{- end }}
{{- if and .Values.copyKeySecret (contains "name: MAINSTAY__COPY__KEY_FILE," $settings) }}
{{- fail "copyKeySecret sets copy.key_file; remove that key from settings" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  # The nodes need each other before they are ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/instance: {{ $name }} }
  ports:
    - { name: client, port: 7400 }
    - { name: peer, port: 7401 }
    - { name: http, port: 7402 }
    {{- with $etcdPort }}
    - { name: etcd, port: {{ . }} }
    {{- end }}
---
# All nodes that have caught up, also while the cluster has no primary.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-read
spec:
  selector: {{ include "mainstay.nodes" . }}
  ports:
    - { name: client, port: 7400 }
    - { name: http, port: 7402 }
    {{- with $etcdPort }}
    - { name: etcd, port: {{ . }} }
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: {{ include "mainstay.nodes" . }} }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $replicas }}
  # Pod NAME-1 is node 1.
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/instance: {{ $name }} } }
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: {{ $name }}
        mainstay/cluster: {{ quote $name }}
        {{- range $label, $value := omit (default dict .Values.podLabels) "app.kubernetes.io/instance" "mainstay/cluster" "mainstay/role" }}
        {{ quote $label }}: {{ quote $value }}
        {{- end }}
      annotations:
        {{- range $key, $value := merge (dict) (default dict .Values.podAnnotations) (dict "kubectl.kubernetes.io/default-container" "mainstay") }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "mainstay.account" . }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: [{{ range . }}{ name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }} }, {{ end }}]
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: { {{ range $label, $value := . }}{{ quote $label }}: {{ quote $value }}, {{ end }}}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- if .Values.zones }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: {{ include "mainstay.nodes" . }} }
      {{- end }}
      automountServiceAccountToken: false
      # A pod stops within seconds, unless it waits for another voter that is behind.
      terminationGracePeriodSeconds: 600
      securityContext: { runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, seccompProfile: { type: RuntimeDefault } }
      # Each node needs a machine of its own, so that the cluster survives the loss of one.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: {{ include "mainstay.nodes" . }} }
      containers:
        - name: mainstay
          image: {{ include "mainstay.image" . | quote }}
          securityContext: {{ include "mainstay.restricted" . }}
          command: [bash, -c, {{ print (.Files.Get "members.sh") (.Files.Get "start.sh") | toJson }}]
          # Commands such as `report` write their files here.
          workingDir: /data
          lifecycle:
            # The node needs up to 60 s of the grace period to hand over and to archive its last writes.
            preStop:
              exec: { command: [timeout, "480", bash, -c, {{ print (.Files.Get "members.sh") (.Files.Get "stop.sh") | toJson }}] }
          ports:
            - { name: client, containerPort: 7400 }
            - { name: peer, containerPort: 7401 }
            - { name: http, containerPort: 7402 }
            {{- with $etcdPort }}
            - { name: etcd, containerPort: {{ . }} }
            {{- end }}
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - name: MAINSTAY__NODE__ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: MAINSTAY__NODE__DATA, value: /data/mainstay }
            - name: MAINSTAY__NODE__PEERS
              value: {{ range $n := untilStep 1 (add1 $founders | int) 1 }}{{ if gt $n 1 }},{{ end }}{{ $n }}={{ $name }}-{{ $n }}.{{ $name }}:7401{{ end }}
            - { name: MAINSTAY__LISTEN__CLIENT, value: "0.0.0.0:7400" }
            - { name: MAINSTAY__LISTEN__PEER, value: "0.0.0.0:7401" }
            - { name: MAINSTAY__LISTEN__HTTP, value: "0.0.0.0:7402" }
            - { name: MAINSTAY__LISTEN__ADVERTISE, value: $(POD).{{ $name }}.{{ .Release.Namespace }}.svc }
            # `restore --prefix` and the drill keep plain data there, so it must be as safe as the node's own.
            - { name: TMPDIR, value: /data }
            # For start.sh and stop.sh.
            - { name: MAINSTAY_ENDPOINTS, value: "127.0.0.1:7400" }
            - { name: VOTERS, value: {{ quote $voters }} }
            - { name: POD_ADDRESS, value: "{{ $name }}-#.{{ $name }}.{{ .Release.Namespace }}.svc:7400" }
            - { name: POD_LOG, value: /proc/1/fd/2 }
            - { name: ACCOUNT, value: /account }
            - { name: CHECK_URL, value: {{ quote $checkUrl }} }
            - name: SCALE_URL
              value: https://kubernetes.default.svc/apis/apps/v1/namespaces/{{ .Release.Namespace }}/statefulsets/{{ $name }}/scale
            - name: CLUSTER_URL
              value: https://kubernetes.default.svc/api/v1/namespaces/{{ .Release.Namespace }}/configmaps/{{ $name }}-cluster
            {{- if .Values.zones }}
            - { name: MACHINE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: MACHINE_URL, value: "https://kubernetes.default.svc/api/v1/nodes/$(MACHINE)" }
            {{- end }}
            {{- if .Values.tlsSecret }}
            - { name: MAINSTAY__TLS__CERT, value: {{ $certificate }} }
            # For commands that run in the pod.
            - { name: MAINSTAY_TLS_CERT, value: {{ $certificate }} }
            {{- end }}
            {{- if .Values.keySecret }}
            - { name: MAINSTAY__ARCHIVE__KEY_FILE, value: /backup-key/backup.key }
            # For commands that run in the pod.
            - { name: MAINSTAY_KEY_FILE, value: /backup-key/backup.key }
            {{- end }}
            {{- if .Values.copyKeySecret }}
            - { name: MAINSTAY__COPY__KEY_FILE, value: /copy-key/copy.key }
            {{- end }}
            {{- $settings | indent 12 }}
            {{- with include "mainstay.derivedMemorySetting" . }}
            - { name: MAINSTAY__STORAGE__MEMORY_LIMIT, value: {{ . }}MiB }
            {{- end }}
          {{- with .Values.credentialsSecret }}
          envFrom: [{ secretRef: { name: {{ quote . }} } }]
          {{- end }}
          readinessProbe:
            httpGet: { path: "/readyz?exclude=primary", port: http, scheme: {{ if .Values.tlsSecret }}HTTPS{{ else }}HTTP{{ end }} }
            periodSeconds: 5
          resources: {{ include "mainstay.resources" . }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: account, mountPath: /account, readOnly: true }
            {{- if .Values.tlsSecret }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
            {{- if .Values.keySecret }}
            - { name: backup-key, mountPath: /backup-key, readOnly: true }
            {{- end }}
            {{- if .Values.copyKeySecret }}
            - { name: copy-key, mountPath: /copy-key, readOnly: true }
            {{- end }}
        {{- if .Values.primaryService }}
        - name: label-primary
          image: {{ include "mainstay.image" . | quote }}
          securityContext: {{ include "mainstay.restricted" . }}
          command: [bash, -c, {{ .Files.Get "label-primary.sh" | toJson }}]
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: PODS, value: {{ include "mainstay.votingPods" . }} }
            - { name: PODS_URL, value: "https://kubernetes.default.svc/api/v1/namespaces/{{ .Release.Namespace }}/pods" }
            - { name: CHECK_URL, value: {{ quote $checkUrl }} }
          resources: { requests: { cpu: 20m, memory: 16Mi } }
          workingDir: /account
          volumeMounts:
            - { name: account, mountPath: /account, readOnly: true }
        {{- end }}
      volumes:
        {{- with .Values.tlsSecret }}
        - { name: tls, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
        {{- end }}
        {{- with .Values.keySecret }}
        - { name: backup-key, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
        {{- end }}
        {{- with .Values.copyKeySecret }}
        - { name: copy-key, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
        {{- end }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: {{ .Values.storageClass | toJson }}
        resources: { requests: { storage: {{ .Values.storage }} } }
