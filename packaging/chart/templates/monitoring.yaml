{{- /*
The target labels that the alert rules expect, for the job in the argument:
- `job` names one cluster, or its relays.
- `instance` is the pod's name, which outlasts a restart, unlike its address.
- `namespace` is left to the metrics, where it means a namespace of Tenure.
*/}}
{{- define "tenure.relabelings" -}}
- {action: replace, targetLabel: job, replacement: {{ quote . }}}
- {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
- {action: labeldrop, regex: namespace}
{{- end }}

{{- $name := include "tenure.name" . }}
{{- $monitoring := .Values.monitoring }}
{{- $labels := merge (dict) $monitoring.labels (include "tenure.labels" . | fromYaml) }}
{{- $release := printf "%s/%s" .Release.Namespace .Release.Name }}
{{- if $monitoring.podMonitor }}
{{- if and .Values.tls (not $monitoring.certificate) }}
  {{- fail "monitoring.certificate: with tls, Prometheus needs a certificate" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "tenure.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: client
      {{- if .Values.tls }}
      scheme: https
      tlsConfig:
        # Prometheus connects to a pod's address, and every member's certificate has this name.
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca: {secret: {name: {{ quote $monitoring.certificate }}, key: ca.crt}}
        cert: {secret: {name: {{ quote $monitoring.certificate }}, key: tls.crt}}
        keySecret: {name: {{ quote $monitoring.certificate }}, key: tls.key}
      {{- end }}
      {{- with $monitoring.login }}
      basicAuth:
        username: {name: {{ quote . }}, key: user}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
      relabelings: {{- include "tenure.relabelings" (printf "tenure/%s" $release) | nindent 8 }}
{{- if .Values.relay.secret }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-relay
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "tenure.selector" . | replace "component: member" "component: relay" | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      # The rules recognise a relay that has never started by the beginning of its job's name.
      relabelings: {{- include "tenure.relabelings" (printf "tenure-relay/%s" $release) | nindent 8 }}
{{- end }}
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- $rules := .Files.Get "alerts.yaml" | fromYaml }}
  groups: {{- required "alerts.yaml is a symbolic link, which this copy of the chart has lost" $rules.groups | toYaml | nindent 4 }}
{{- end }}
