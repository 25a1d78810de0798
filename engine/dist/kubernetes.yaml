# A three-node cluster on Kubernetes, with one node per machine: kubectl apply -f kubernetes.yaml
#
# First push the image built by engine/dist/image.sh to a registry that the cluster can reach. Install seccomp.json as
# /var/lib/kubelet/seccomp/gridkv.json on each machine, because most runtimes block io_uring otherwise. Then run:
#   kubectl create secret generic gridkv --from-literal=password=... --from-literal=cluster-secret=$(openssl rand -hex 32)
#
# Each pod keeps snapshots on its own volume. To upload them to S3, create this secret before the pods start:
#   kubectl create secret generic gridkv-s3 --from-literal=GRIDKV_SNAPSHOT_TO=s3://BUCKET/PREFIX \
#     --from-literal=AWS_REGION=... --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#
# To scale up, raise `replicas` in the StatefulSet and add a line to the ConfigMap for each new pod. To scale down, first
# run `gridkv leave` in the last pod, which transfers its data to the others. To upgrade, change `image`. Kubernetes
# then replaces the pods one at a time, and waits until each is ready.
apiVersion: v1
kind: ConfigMap
metadata: {name: gridkv}
data:
  # The first pod forms the cluster, unless one of the other pods already belongs to one.
  gridkv-0.toml: "bootstrap = true"
  gridkv-1.toml: ""
  gridkv-2.toml: ""
---
# Gives each pod a DNS name for nodes and clients. Nodes must be able to find each other before they are ready.
apiVersion: v1
kind: Service
metadata: {name: gridkv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: gridkv}
  ports:
    - {name: resp, port: 7379}
    - {name: cluster, port: 7383}
    - {name: gossip, port: 7383, protocol: UDP}
---
# Routes clients to any ready node. Cluster-aware clients then connect directly to the core ports of the pods, so a
# NetworkPolicy must allow those too.
apiVersion: v1
kind: Service
metadata: {name: gridkv-clients}
spec:
  selector: {app: gridkv}
  ports: [{name: resp, port: 7379}]
---
# Machines are drained one at a time, because only one node may be unavailable.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: gridkv}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: gridkv}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: gridkv}
spec:
  serviceName: gridkv
  replicas: 3
  # After a full outage, no pod becomes ready until other pods are running, so they must start in parallel.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: gridkv}}
  template:
    metadata:
      labels: {app: gridkv}
      # Prometheus needs `basic_auth` with the user `default` and the password.
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7381"}
    spec:
      # Nodes find each other through DNS, and take their options from GRIDKV_* variables.
      enableServiceLinks: false
      # Clients get 20 s to disconnect, and then the node closes its write-ahead logs.
      terminationGracePeriodSeconds: 90
      securityContext:
        fsGroup: 999
        seccompProfile: {type: Localhost, localhostProfile: gridkv.json}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: gridkv}}}
      containers:
        - name: gridkv
          image: gridkv
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: GRIDKV_PASSWORD, valueFrom: {secretKeyRef: {name: gridkv, key: password}}}
            - {name: GRIDKV_CLUSTER_SECRET, valueFrom: {secretKeyRef: {name: gridkv, key: cluster-secret}}}
            - {name: GRIDKV_CONFIG, value: /etc/gridkv.toml}
            - {name: GRIDKV_NODE_ID, value: $(POD_NAME)}
            - {name: GRIDKV_ANNOUNCE, value: "$(POD_NAME).gridkv:7379"}
            - {name: GRIDKV_CORE_PORTS, value: "14500"}
            - {name: GRIDKV_CLUSTER, value: "0.0.0.0:7383"}
            # Just after a restart, the pod's name may still resolve to its old address. For IPv6, use "[$(POD_IP)]:7383".
            - {name: GRIDKV_CLUSTER_ANNOUNCE, value: "$(POD_IP):7383"}
            - {name: GRIDKV_JOIN, value: "gridkv-0.gridkv:7383,gridkv-1.gridkv:7383,gridkv-2.gridkv:7383"}
            # Below the container's limit, so that the node rejects writes before it would be killed.
            - {name: GRIDKV_MAX_MEMORY, value: 3GiB}
            # One day of snapshots on the volume, and one week in S3.
            - {name: GRIDKV_SNAPSHOT_EVERY, value: 6h}
            - {name: GRIDKV_SNAPSHOT_KEEP, value: "4"}
            - {name: GRIDKV_SNAPSHOT_TO_KEEP, value: "28"}
          envFrom:
            - {secretRef: {name: gridkv-s3, optional: true}}
          ports:
            - {name: resp, containerPort: 7379}
            # Two core ports for each CPU.
            - {name: master-0, containerPort: 14500}
            - {name: replica-0, containerPort: 14501}
            - {name: master-1, containerPort: 14502}
            - {name: replica-1, containerPort: 14503}
            - {name: admin, containerPort: 7381}
            - {name: cluster, containerPort: 7383}
            - {name: gossip, containerPort: 7383, protocol: UDP}
          # Request whole CPUs. The node runs one core on each CPU that it is given.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}
          # The admin port opens once the write-ahead logs are recovered, for which this allows an hour.
          startupProbe: {httpGet: {path: /healthz, port: admin}, periodSeconds: 2, failureThreshold: 1800}
          readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 2}
          livenessProbe: {httpGet: {path: /healthz, port: admin}, failureThreshold: 6}
          lifecycle:
            preStop: {exec: {command: [/usr/bin/gridkv, drain, --force, --wait, 20s]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/gridkv.toml, subPathExpr: $(POD_NAME).toml}
      volumes:
        - {name: config, configMap: {name: gridkv}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 50Gi}}
