{{- $name := include "gradsharding.name" . }}
{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "gradsharding.labelsWith" (dict "extra" .labels "root" $) | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "gradsharding.selector" $ | nindent 6 }}
  endpoints:
    - {port: http, path: /metrics, interval: {{ .interval }}}
---
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
{{- $job := printf "job=%q,namespace=%q" $name $.Release.Namespace }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "gradsharding.labelsWith" (dict "extra" .labels "root" $) | nindent 4 }}
spec:
  groups:
    - name: gradsharding
      rules:
        - alert: GradsShardingRoundsFail
          # The first failure with a given reason creates its time series, which increase() does not count.
          expr: >-
            sum by (reason) (increase(gradsharding_rounds_total{succeeded="False",{{ $job }}}[30m])) > 0
            or sum by (reason) (gradsharding_rounds_total{succeeded="False",{{ $job }}}
            unless gradsharding_rounds_total{succeeded="False",{{ $job }}} offset 30m) > 0
          labels: {severity: warning}
          annotations:
            summary: {{ "AggregationRounds have failed in the last 30 minutes: {{ $labels.reason }}" | quote }}
            description: "List the rounds with kubectl get agground -A. kubectl describe shows the cause and a fix."
        - alert: GradsShardingManyRetries
          expr: >-
            sum(rate(gradsharding_retries_total{cause!="Superseded",{{ $job }}}[15m]))
            > {{ .retryRatio }} * (sum(rate(gradsharding_shard_seconds_count{ {{- $job }}}[15m])) or vector(0))
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: Many reducer invocations are being retried.
            description: "Check the cause label of gradsharding_retries_total. For OutOfMemory, increase memoryMiB. For Throttled, increase the quota."
        - alert: GradsShardingBlocked
          # The median ignores short waits, as for a new node, and outlasts a restart of the operator.
          # Silent members have their own alert, a sample grows by itself, and no site waits for an orphan.
          expr: >-
            max by (kind, reason) (quantile_over_time(0.5,
            gradsharding_blocked{reason!~"MembersSilent|AwaitingSample|AwaitingSeries",{{ $job }}}[5m])) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: {{ "A GradsSharding {{ $labels.kind }} is blocked: {{ $labels.reason }}" | quote }}
            description: "Find a round or series with kubectl get gradsharding -A; kubectl describe shows the cause and a fix. For the operator, see its log or /readyz."
        - alert: GradsShardingOperatorDeaf
          expr: >-
            absent(up{ {{- $job }}} == 1)
            or (gradsharding_rounds_running{ {{- $job }}} > 0
            and rate(gradsharding_pass_seconds_count{ {{- $job }}}[5m]) == 0)
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: The operator is down or is not reconciling its running rounds.
            description: "Check the operator's log and /healthz. Rounds resume when it recovers."
        {{- if $.Values.metrics.perSeries }}
        - alert: GradsShardingSeriesStalled
          # Suspended and finished series have no such gauge. The range keeps the alert firing while the operator restarts.
          expr: >-
            time() - max by (namespace, series_namespace, series)
            (max_over_time(gradsharding_series_waiting_since_timestamp_seconds{ {{- $job }}}[5m]))
            > {{ .stalledSeconds | default 21600 | int }}
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: {{ "AggregationSeries {{ $labels.series_namespace }}/{{ $labels.series }} has produced no model for {{ $value | humanizeDuration }}." | quote }}
            description: {{ "kubectl describe aggseries -n {{ $labels.series_namespace }} {{ $labels.series }} shows the cause, and the awaited and expired members." | quote }}
        - alert: GradsShardingMembersSilent
          # The round has already missed a deadline. The range keeps the alert firing while the operator restarts.
          expr: >-
            max by (namespace, series_namespace, series)
            (max_over_time(gradsharding_series_blocked_by_silence{ {{- $job }}}[5m])) > 0
          labels: {severity: warning}
          annotations:
            summary: {{ "AggregationSeries {{ $labels.series_namespace }}/{{ $labels.series }} has missed a deadline, and waits for silent sites." | quote }}
            description: {{ "kubectl describe aggseries -n {{ $labels.series_namespace }} {{ $labels.series }} names the members. Check them and their route to the store." | quote }}
        {{- else }}
        - alert: GradsShardingMembersSilent
          expr: max(max_over_time(gradsharding_rounds_blocked_by_silence{ {{- $job }}}[5m])) > 0
          labels: {severity: warning}
          annotations:
            summary: An AggregationSeries has missed a deadline, and waits for silent sites.
            description: "Find it with kubectl get aggseries -A. kubectl describe names the members."
        {{- end }}
---
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "gradsharding.labelsWith" (dict "extra" .labels "root" $) | nindent 4 }}
data:
  gradsharding.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
