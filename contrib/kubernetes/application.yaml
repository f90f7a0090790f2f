# The example application is a Redis client. Each of its pods has its own gateway, which it reaches through a Unix socket.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Waits for the store, and trades the program's secret for a certificate.
        - name: certificate
          image: madkv:local
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: MADKV_ADDRESS
              value: madkv-0.madkv.$(NAMESPACE).svc:3777,madkv-1.madkv.$(NAMESPACE).svc:3777,madkv-2.madkv.$(NAMESPACE).svc:3777
          args: [certificates, --join=$(MADKV_ADDRESS), --secret-file=/secrets/web, --dir=/certs/tls]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secret, mountPath: /secrets, readOnly: true}
            - {name: certs, mountPath: /certs}
        - name: gateway
          image: madkv:local
          restartPolicy: Always # A sidecar: it starts before the application, and stops after it.
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: MADKV_ADDRESS
              value: madkv-0.madkv.$(NAMESPACE).svc:3777,madkv-1.madkv.$(NAMESPACE).svc:3777,madkv-2.madkv.$(NAMESPACE).svc:3777
            - {name: MADKV_CERTIFICATES, value: /certs/tls}
          args: [gateway, --prefix=web/, --listen=/sockets/redis.sock, "--http=[::]:9100"]
          ports:
            - {name: gateway-http, containerPort: 9100}
          startupProbe:
            httpGet: {path: /readyz, port: 9100}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /healthz, port: 9100}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: sockets, mountPath: /sockets}
      containers:
        - name: web
          image: madkv-example:local
          env:
            - {name: REDIS_URL, value: "unix:///sockets/redis.sock"}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: sockets, mountPath: /sockets, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: madkv-web, defaultMode: 0440}
        - name: certs
          emptyDir: {medium: Memory}
        - name: sockets
          emptyDir: {medium: Memory}
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: {app: web}
  ports:
    - {name: http, port: 8000, targetPort: http}
