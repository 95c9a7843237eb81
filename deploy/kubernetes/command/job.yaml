# Runs a one-off command with the relay's settings. Put it into `args`, with --yes if it
# asks for confirmation ([prune, --keep, 7d, --yes]), then
# kubectl create -f deploy/kubernetes/command/job.yaml
apiVersion: batch/v1
kind: Job
metadata:
  generateName: walferry-command-
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: cdc
          image: walferry # replace with your image
          args: [check]
          envFrom:
            - configMapRef: {name: walferry}
            - secretRef: {name: walferry-settings, optional: true}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/walferry, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: walferry, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
