{{- if .Values.backup.enabled }}
{{- $name := include "tenure.name" . }}
{{- if and .Values.tls (not .Values.backup.certificate) }}
  {{- fail "backup.certificate: with tls, the backup needs a certificate; or set backup.enabled=false" }}
{{- end }}
{{- if and .Values.backup.url (not .Values.backup.secret) }}
  {{- fail "backup.secret: a backup in S3 needs a secret with the encryption key" }}
{{- end }}
{{- $endpoints := list }}
{{- range until (int .Values.members) }}
  {{- $endpoints = append $endpoints (printf "%s://%s-%d.%s.svc:2379" (ternary "https" "http" $.Values.tls) $name . $.Release.Namespace) }}
{{- end }}
{{- $client := list . .Values.backup }}
{{- $selector := include "tenure.selector" . | replace "component: member" "component: backup" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  # Only one node can mount the volume. So this pod stops for a restore, and before its successor starts.
  replicas: {{ if include "tenure.isStopped" . }}0{{ else }}1{{ end }}
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- $selector | nindent 8 }}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext: {{- include "tenure.user" . | nindent 8 }}
      {{- with pick .Values.pod "imagePullSecrets" "tolerations" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      containers:
        - name: backup
          image: {{ include "tenure.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - backup
            - run
            - {{ include "tenure.backupUrl" . }}
            - --retention={{ .Values.backup.retention }}
            - --listen=0.0.0.0:2381
          ports: [{name: backup, containerPort: 2381}]
          {{- with .Values.backup.secret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          env:
            - {name: TENURE_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
            {{- if .Values.backup.secret }}
            - {name: TENURE_BACKUP_KEY_FILE, value: /key/key}
            {{- end }}
            {{- include "tenure.clientEnv" $client | trim | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "tenure.confined" . | nindent 12 }}
          volumeMounts: {{- include "tenure.backupMounts" . | nindent 12 }}
            {{- include "tenure.clientMounts" $client | trim | nindent 12 }}
      volumes: {{- include "tenure.backupVolumes" . | nindent 8 }}
        {{- include "tenure.clientVolumes" $client | trim | nindent 8 }}
---
# Before empty members found a cluster, they ask here whether a backup exists.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-backup
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  selector: {{- $selector | nindent 4 }}
  ports: [{name: backup, port: 2381, targetPort: backup}]
---
# Only members may ask.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-backup
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $selector | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: backup}]
      from:
        - podSelector:
            matchLabels: {{- include "tenure.selector" . | nindent 14 }}
{{- if not (or .Values.backup.url .Values.backup.claim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  labels: {{- include "tenure.labels" . | nindent 4 }}
  # Backups are kept when the release is deleted.
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ .Values.backup.size }}}}
{{- end }}
{{- end }}
