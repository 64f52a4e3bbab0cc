{{- $name := include "tenure.name" . }}
{{- $ports := include "tenure.protocolPorts" . | fromJsonArray }}
# The client service, which routes only to ready members.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  selector: {{- include "tenure.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    {{- range $ports }}
    - {name: {{ .name }}, port: {{ int .port }}, targetPort: {{ .name }}, protocol: {{ .protocol }}}
    {{- end }}
{{- range until (int .Values.members) }}
---
# Each member has a service, whose address outlasts its pod. With a headless service, DNS would
# return a replaced pod's old address for 30 s, and a quick rollout could lose the majority.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "tenure.labels" $ | nindent 4 }}
spec:
  # Members need each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "tenure.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    {{- range $ports }}
    - {name: {{ .name }}, port: {{ int .port }}, targetPort: {{ .name }}, protocol: {{ .protocol }}}
    {{- end }}
{{- end }}
---
# Only members may connect to the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "tenure.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        {{- range $ports }}
        - {port: {{ .name }}, protocol: {{ .protocol }}}
        {{- end }}
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {{- include "tenure.selector" . | nindent 14 }}
---
# When nodes are drained, members stop one after the other.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tenure.selector" . | nindent 6 }}
