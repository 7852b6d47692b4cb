# A tenant with a stream and a service account, and a Job that publishes one event.
apiVersion: v1
kind: Namespace
metadata:
  name: demo
---
apiVersion: meridian.dev/v1alpha1
kind: MeridianTenant
metadata:
  name: demo
spec:
  namespaces: [demo]
  regionRef: {name: eu, namespace: meridian}
---
apiVersion: meridian.dev/v1alpha1
kind: MeridianStream
metadata: {name: greetings, namespace: demo}
spec:
  retention: 1d
---
apiVersion: meridian.dev/v1alpha1
kind: MeridianServiceAccount
metadata: {name: greeter, namespace: demo}
spec: {}
---
apiVersion: meridian.dev/v1alpha1
kind: MeridianGrant
metadata: {name: greeter-publishes, namespace: demo}
spec:
  serviceAccount: greeter
  role: publisher
  stream: greetings
---
apiVersion: v1
kind: ConfigMap
metadata: {name: events, namespace: demo}
data:
  events.json: '{"greeting": "hello"}'
---
apiVersion: batch/v1
kind: Job
metadata: {name: publish, namespace: demo}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: publish
          image: meridian:0.4.0
          args: [publish, greetings, --file, /events/events.json]
          envFrom:
            - secretRef: {name: greeter}
          volumeMounts:
            - {name: meridian, mountPath: /var/run/secrets/meridian, readOnly: true}
            - {name: events, mountPath: /events, readOnly: true}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        - name: meridian
          secret: {secretName: greeter}
        - name: events
          configMap: {name: events}
