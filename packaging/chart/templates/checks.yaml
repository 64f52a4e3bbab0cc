{{- /*
Refuses an open cluster, and what would harm an existing one. `lookup` finds nothing under `helm template`, and
`helm rollback` renders nothing, so neither is checked.
*/}}
{{- $name := include "tenure.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $members := int .Values.members }}

{{- if not (or .Values.tls .Values.insecure) }}
  {{- fail "tls: without it, every pod that reaches the service may read and change all data. Set tls=true, as the chart's README shows, or accept that with --set insecure=true" }}
{{- end }}

{{- /* The volumes outlast a release, and their data lists the voters. */}}
{{- range until $members }}
  {{- $claim := printf "data-%s-%d" $name . }}
  {{- $found := lookup "v1" "PersistentVolumeClaim" $namespace $claim }}
  {{- $size := dig "metadata" "labels" "tenure-members" "" $found }}
  {{- if and $size (ne (int $size) $members) }}
    {{- fail (printf "members: the claim %s belongs to a cluster of %s, so set members=%s. For another size, uninstall, and restore a backup into new claims" $claim $size $size) }}
  {{- end }}
{{- end }}

{{- /*
A rollout stops the last pod first, even if others are down, and ignores the disruption budget.
Stops, starts and restores are not checked, and neither is a cluster that has no majority to lose.
*/}}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $ranAll := eq (dig "spec" "replicas" 0 $set | int) $members }}
{{- $runsAll := eq (include "tenure.replicas" . | int) $members }}
{{- /* The override names one revision, because `--reuse-values` would keep a plain `true` forever. */}}
{{- $isAllowed := eq (int .Values.allowOutage) .Release.Revision }}
{{- if and $ranAll $runsAll (not $isAllowed) }}
  {{- $newest := dig "status" "updateRevision" "" $set }}
  {{- $isRollingOut := ne $newest (dig "status" "currentRevision" "" $set) }}
  {{- $ready := 0 }}
  {{- $down := list }}
  {{- range until $members }}
    {{- $podName := printf "%s-%d" $name . }}
    {{- $pod := lookup "v1" "Pod" $namespace $podName }}
    {{- $isReady := false }}
    {{- range dig "status" "conditions" list $pod }}
      {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
    {{- end }}

    {{- $stopsFirst := eq (add1 .) $members }}
    {{- $spec := dig "metadata" "labels" "controller-revision-hash" "" $pod }}
    {{- $needsCorrection := and $isRollingOut (eq $spec $newest) }}
    {{- if $isReady }}
      {{- $ready = add1 $ready }}
    {{- else if not (or $stopsFirst $needsCorrection) }}
      {{- $down = append $down $podName }}
    {{- end }}
  {{- end }}

  {{- $majority := add1 (div $members 2) }}
  {{- $remaining := sub $members (add1 (len $down)) }}
  {{- if and $down (ge $ready $majority) (lt $remaining $majority) }}
    {{- fail (printf "not ready: %s. If this upgrade replaces the pods, the cluster loses its majority while each restarts. Wait until all are ready, or accept that with --set allowOutage=%d" (join ", " $down) .Release.Revision) }}
  {{- end }}
{{- end }}
