# Two relays: the leader publishes, and the standby takes over when it exits.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: walferry
  labels: {app: walferry}
spec:
  replicas: 2
  selector:
    matchLabels: {app: walferry}
  strategy:
    # A new relay is ready as a standby before an old one is stopped.
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app: walferry}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          # Two relays on one node are better than one relay.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: walferry}
      containers:
        - name: relay
          image: walferry # replace with your image
          envFrom:
            - configMapRef: {name: walferry}
            # CDC_KAFKA__SASL__PASSWORD and other secret settings.
            - secretRef: {name: walferry-settings, optional: true}
          ports:
            - {name: http, containerPort: 8080}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 3
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/walferry, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # A mounted password can be rotated without a restart.
        - name: secrets
          secret: {secretName: walferry, defaultMode: 0440}
        # A resnapshot keeps the ids of published events here.
        - name: tmp
          emptyDir: {}
