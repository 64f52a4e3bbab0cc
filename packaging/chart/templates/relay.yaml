{{- $relay := .Values.relay }}
{{- if $relay.secret }}
{{- $name := include "tenure.name" . }}
{{- if and .Values.tls (not $relay.certificate) }}
  {{- fail "relay.certificate: with tls, the relay needs a certificate" }}
{{- end }}
{{- $client := list . $relay }}
{{- $selector := include "tenure.selector" . | replace "component: member" "component: relay" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-relay
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  replicas: {{ if include "tenure.isStopped" . }}0{{ else }}{{ int $relay.replicas }}{{ end }}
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
        - name: relay
          image: {{ include "tenure.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - relay
            - --admin-listen=0.0.0.0:2384
            {{- with $relay.allow }}
            - {{ printf "--allow=%s" . | quote }}
            {{- end }}
          ports: [{name: admin, containerPort: 2384}]
          env:
            - name: DATABASE_URL
              valueFrom: {secretKeyRef: {name: {{ quote $relay.secret }}, key: url}}
            - {name: TENURE_ENDPOINTS, value: "{{ ternary "https" "http" .Values.tls }}://{{ $name }}.{{ .Release.Namespace }}.svc:2379"}
            - {name: TENURE_NAMESPACE, value: {{ quote $relay.namespace }}}
            {{- include "tenure.clientEnv" $client | trim | nindent 12 }}
          # In an outage, readyz fails but livez does not, because a restart would not help.
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml $relay.resources | nindent 12 }}
          securityContext: {{- include "tenure.confined" . | nindent 12 }}
          volumeMounts: {{- include "tenure.clientMounts" $client | trim | nindent 12 }}
            {{- if $relay.ca }}
            - {name: database, mountPath: /database, readOnly: true}
            {{- end }}
      volumes: {{- include "tenure.clientVolumes" $client | trim | nindent 8 }}
        {{- with $relay.ca }}
        - name: database
          # The secret may also have the authority's private key.
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
{{- end }}
