# A swarm of three pods that learn to read digits. Build deploy/Containerfile, push it, and name it
# under `image`. The first pod creates the swarm, and the others get its invitation from a Secret:
#
#     kubectl apply -f deploy/kubernetes.yaml
#     kubectl rollout status statefulset/p2pnode
#     kubectl exec p2pnode-0 -- p2pnode invite --expires 52w | kubectl create secret generic p2pnode --from-file=invitation=/dev/stdin
#     kubectl scale statefulset/p2pnode --replicas=3
#
# A pod that has lost its volume needs that invitation with a running pod's address, even if it
# created the swarm. For p2pnode-0:
#
#     kubectl delete secret p2pnode
#     kubectl exec p2pnode-1 -- p2pnode invite | kubectl create secret generic p2pnode --from-file=invitation=/dev/stdin
#     kubectl delete pod p2pnode-0
#
# docs/how-to/deployment.md explains the rest, and how far this file was tested.

apiVersion: v1
kind: Service
metadata:
  name: p2pnode
spec:
  clusterIP: None  # Gives each pod a DNS name, which outlives its IP address.
  publishNotReadyAddresses: true
  selector:
    app: p2pnode
  ports:
    - name: peers
      port: 4001
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: p2pnode
spec:
  # Without `replicas` there is one pod at first, and another `apply` keeps the number.
  serviceName: p2pnode
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: p2pnode
  template:
    metadata:
      labels:
        app: p2pnode
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60  # SIGTERM saves the model.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # Otherwise each mount opens the keys to the group.
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: node
          image: p2pnode
          imagePullPolicy: IfNotPresent
          args: ["run", "--task", "digits", "--shard-index", "$(POD_INDEX)", "--shard-count", "3"]
          env:
            - name: POD_INDEX  # Kubernetes 1.28 or later.
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: P2PNODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: P2PNODE_JOIN
              valueFrom:
                secretKeyRef:
                  name: p2pnode
                  key: invitation
                  optional: true
            - name: P2PNODE_DATA_DIR  # Not /data, which belongs to root and can't be made private.
              value: /data/node
            - name: P2PNODE_LISTEN
              value: /ip4/0.0.0.0/tcp/4001
            - name: P2PNODE_ANNOUNCE
              value: /dns4/$(P2PNODE_NAME).p2pnode/tcp/4001
            - name: P2PNODE_MDNS
              value: "false"
            - name: P2PNODE_UPNP
              value: "false"
          ports:
            - name: peers
              containerPort: 4001
          # `status` answers as soon as the daemon has its directory, with or without peers.
          startupProbe:
            exec:
              command: ["p2pnode", "status", "--json"]
            periodSeconds: 10
            timeoutSeconds: 30
            failureThreshold: 30
          livenessProbe:
            exec:
              command: ["p2pnode", "status", "--json"]
            periodSeconds: 60
            timeoutSeconds: 30
            failureThreshold: 5
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              cpu: "2"
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 5Gi
