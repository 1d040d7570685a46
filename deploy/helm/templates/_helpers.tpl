{{- define "postseal.labels" -}}
app.kubernetes.io/name: postseal
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The fields that both containers share. `env` comes last, so that a container can add to it. */}}
{{- define "postseal.container" -}}
image: {{ required "The image is not named. Set image.repository." .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tmp, mountPath: /tmp}
  - {name: shm, mountPath: /dev/shm}
env:
  {{- range $name, $value := .Values.settings }}
  - name: POSTSEAL_{{ upper $name }}
    {{- /* Without toJson, Helm prints large numbers with an exponent. */}}
    value: {{ kindIs "float64" $value | ternary (toJson $value) (join "," $value) | quote }}
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
