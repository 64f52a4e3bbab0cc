{{- $name := include "tenure.name" . }}
{{- $members := int .Values.members }}
{{- $replicas := include "tenure.replicas" . | int }}
{{- if gt $replicas $members }}
  {{- fail (printf "replicas: the cluster has %d members, so at most %d can run" $members $members) }}
{{- end }}
{{- if and .Values.restore (ne $replicas 1) }}
  {{- fail "restore: only the first member is restored, and the others receive its data later: set replicas=1" }}
{{- end }}
{{- $store := .Values.recordStore }}
{{- if and (or $store.ca $store.window) (not $store.secret) }}
  {{- fail "recordStore: set recordStore.secret to a secret with the database's URL" }}
{{- end }}
{{- /* The certificate authority derives from the secret, and must outlast a lone member's volume too. */}}
{{- $hasSecret := or (gt $members 1) .Values.tls }}
{{- $domain := printf "%s.svc" .Release.Namespace }}
{{- $hosts := list }}
{{- range list $name "$(POD)" }}
  {{- $host := printf "%s.%s" . $.Release.Namespace }}
  {{- $hosts = concat $hosts (list . $host (print $host ".svc") (print $host ".svc.cluster.local")) }}
{{- end }}
{{- $cluster := list }}
{{- range until $members }}
  {{- $cluster = append $cluster (printf "%s-%d=%s-%d.%s:2380" $name . $name . $domain) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  replicas: {{ $replicas }}
  serviceName: {{ $name }}
  # Start all members at once: they need each other to become ready, even if one node is down.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector:
    matchLabels: {{- include "tenure.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tenure.selector" . | nindent 8 }}
    spec:
      # For a release named `tenure`, service link variables would be mistaken for member settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # After SIGTERM, a leader transfers leadership and the member closes its data directory,
      # within 10 s. It stays a member of the cluster: no hook removes it.
      terminationGracePeriodSeconds: 30
      securityContext: {{- include "tenure.user" . | nindent 8 }}
      {{- with .Values.pod }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      {{- if not .Values.pod.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "tenure.selector" . | nindent 20 }}
      {{- end }}
      {{- if .Values.restore }}
      initContainers:
        - name: restore
          image: {{ include "tenure.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # The log then omits the advice for other installations, such as flags of `tenure serve`.
          # The volume records the revision, so that a replaced pod does not restore again.
          env: [{name: TENURE_CHART, value: {{ quote .Release.Revision }}}]
          args:
            - restore
            - {{ include "tenure.backupUrl" . }}
            - --data-dir=/data/tenure
            - --name={{ $name }}-0
            {{- with get .Values.settings "cluster-token" }}
            - {{ printf "--cluster-token=%v" . | quote }}
            {{- end }}
            {{- if eq $members 1 }}
            - --members=1
            {{- end }}
            {{- range regexSplit " +" (trim .Values.restore) -1 }}
            - {{ quote . }}
            {{- end }}
            {{- with .Values.backup.secret }}
            - --key-file=/key/key
          envFrom: [{secretRef: {name: {{ . }}}}]
            {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "tenure.confined" . | nindent 12 }}
          volumeMounts: {{- include "tenure.backupMounts" . | nindent 12 }}
            - {name: data, mountPath: /data}
      {{- end }}
      containers:
        - name: tenure
          image: {{ include "tenure.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- with $store.secret }}
            - name: TENURE_RECORD_STORE
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: url}}
            {{- end }}
            {{- if $store.ca }}
            - {name: PGSSLMODE, value: verify-full}
            - {name: PGSSLROOTCERT, value: /record-store/ca.crt}
            {{- end }}
          args:
            - serve
            - --name=$(POD)
            # Use a subdirectory, because the volume itself belongs to root.
            - --data-dir=/data/tenure
            - --listen=0.0.0.0:2379
            - --advertise=$(POD).{{ $domain }}:2379
            - --peer-listen=0.0.0.0:2380
            - --peer-advertise=$(POD).{{ $domain }}:2380
            {{- if gt $members 1 }}
            - --cluster={{ join "," $cluster }}
            {{- end }}
            {{- if $hasSecret }}
            - --cluster-secret-file=/secret/secret
            {{- end }}
            {{- if and .Values.backup.enabled (not .Values.settings.backup) }}
            - --backup=http://{{ $name }}-backup.{{ .Release.Namespace }}.svc:2381
            {{- end }}
            {{- with $store.window }}
            - --record-store-window={{ int64 . }}
            {{- end }}
            {{- if .Values.tls }}
            - --auto-tls
            - --client-cert-auth
            {{- else }}
            - --insecure
            {{- end }}
            # All names of both services, for the certificate and for JSON requests.
            - --allowed-hosts={{ join "," $hosts }}
            {{- range $flag, $value := .Values.settings }}
            {{- if kindIs "bool" $value }}
            {{- if $value }}
            - --{{ $flag }}
            {{- end }}
            {{- else }}
            - {{ printf "--%s=%s" $flag (ternary (toString $value) ($value | int64 | toString) (kindIs "string" $value)) | quote }}
            {{- end }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            {{- range include "tenure.protocolPorts" . | fromJsonArray }}
            - {name: {{ .name }}, containerPort: {{ int .port }}, protocol: {{ .protocol }}}
            {{- end }}
          # Loading a large state may take long.
          startupProbe:
            httpGet: {path: /livez, port: client, scheme: {{ ternary "HTTPS" "HTTP" .Values.tls }}}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: client, scheme: {{ ternary "HTTPS" "HTTP" .Values.tls }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Without a majority, readyz fails but livez does not, so a minority is not restarted.
          readinessProbe:
            httpGet: {path: /readyz, port: client, scheme: {{ ternary "HTTPS" "HTTP" .Values.tls }}}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "tenure.confined" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if $hasSecret }}
            - {name: secret, mountPath: /secret, readOnly: true}
            {{- end }}
            {{- if $store.ca }}
            - {name: record-store, mountPath: /record-store, readOnly: true}
            {{- end }}
      {{- if or $hasSecret .Values.restore $store.ca }}
      volumes:
        {{- with $store.ca }}
        - name: record-store
          # The secret may also have the authority's private key.
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- if $hasSecret }}
        - name: secret
          secret: {secretName: {{ .Values.clusterSecret }}, defaultMode: 0440}
        {{- end }}
        {{- if .Values.restore }}
        {{- include "tenure.backupVolumes" . | nindent 8 }}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # This field is immutable, so Kubernetes refuses any change of `members`.
        labels: {tenure-members: {{ $members | quote }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
