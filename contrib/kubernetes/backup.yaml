apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: madkv-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi} # 17 times the pairs: the 14 backups that are kept, the next one, and a margin.
---
# Takes a backup every night, verifies it, and keeps the newest 14.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: madkv-backup
spec:
  schedule: "17 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 82800 # 23 hours. A job that waited for ever would keep the next night's from starting.
      template:
        spec:
          restartPolicy: Never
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
            - name: certificate
              image: madkv:local
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - name: MADKV_ADDRESS
                  value: madkv-0.madkv.$(NAMESPACE).svc:3777,madkv-1.madkv.$(NAMESPACE).svc:3777,madkv-2.madkv.$(NAMESPACE).svc:3777
              args: [certificates, --join=$(MADKV_ADDRESS), --secret-file=/secrets/backup, --dir=/certs/tls]
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: secret, mountPath: /secrets, readOnly: true}
                - {name: certs, mountPath: /certs}
          containers:
            - name: backup
              image: madkv:local
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - name: MADKV_ADDRESS
                  value: madkv-0.madkv.$(NAMESPACE).svc:3777,madkv-1.madkv.$(NAMESPACE).svc:3777,madkv-2.madkv.$(NAMESPACE).svc:3777
                - {name: MADKV_CERTIFICATES, value: /certs/tls}
              command: [madkv-backups, /backups, "14"]
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: certs, mountPath: /certs, readOnly: true}
                - {name: backups, mountPath: /backups}
          volumes:
            - name: secret
              secret: {secretName: madkv-backup, defaultMode: 0440}
            - name: certs
              emptyDir: {medium: Memory}
            - name: backups
              persistentVolumeClaim: {claimName: madkv-backups}
---
# To read or delete backups with `kubectl exec`, scale this to one pod. Scale it back afterwards, to release the volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: madkv-backup-reader
spec:
  replicas: 0
  selector:
    matchLabels: {app: madkv-backup-reader}
  template:
    metadata:
      labels: {app: madkv-backup-reader}
    spec:
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: reader
          image: madkv:local
          command: [sleep, infinity]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: backups, mountPath: /backups}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: madkv-backups}
