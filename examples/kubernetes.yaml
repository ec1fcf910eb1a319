# One run on eight pods. emucoll has no public image and is on no package index. Build an image from
# a checkout with this Dockerfile, push it to your registry, and put its name in both `image` lines:
#
#   FROM python:3.15-slim
#   COPY . /src
#   RUN pip install /src
#
# Then:
#
#   kubectl create secret generic emucoll --from-literal=secret=$(openssl rand -hex 32)
#   kubectl apply -f kubernetes.yaml
#   kubectl logs -f job/emucoll-controller
#   kubectl delete -f kubernetes.yaml && kubectl delete secret emucoll   # new keys for each run
apiVersion: v1
kind: Service
metadata:
  name: emucoll-controller
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: emucoll-controller
  ports:
    - name: control
      port: 7447
---
apiVersion: batch/v1
kind: Job
metadata:
  name: emucoll-controller
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app: emucoll-controller
    spec:
      restartPolicy: Never
      containers:
        - name: controller
          image: emucoll:latest
          command: [emucoll, run, -np, "98304", --launcher, "attach:8", --control-port, "7447"]
          env:
            - name: EMUCOLL_SECRET
              valueFrom:
                secretKeyRef: {name: emucoll, key: secret}
          resources:
            requests: {cpu: "1", memory: 1Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: emucoll-host
spec:
  completionMode: Indexed  # the pods are called emucoll-host-0, -1, …, and get their ranks in that order
  completions: 8
  parallelism: 8
  backoffLimit: 0  # a pod that comes again would find the run ended
  template:
    metadata:
      labels:
        app: emucoll-host
    spec:
      restartPolicy: Never
      securityContext:
        sysctls:
          - name: net.ipv4.ip_local_port_range
            value: "1024 65535"
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: emucoll-host
      containers:
        - name: host
          image: emucoll:latest
          command: [emucoll, attach, "emucoll-controller:7447"]
          env:
            - name: EMUCOLL_SECRET
              valueFrom:
                secretKeyRef: {name: emucoll, key: secret}
          resources:
            limits: {cpu: "8", memory: 4Gi}  # a worker for each of these cores
