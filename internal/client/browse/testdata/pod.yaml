apiVersion: v1
kind: Pod
metadata:
  name: web-0000
  namespace: shop
  uid: 70dcb6c1-0953-4895-928b-b212211db9a1
  generation: 1
  creationTimestamp: "2026-11-22T12:05:05Z"
  labels:
    app: web
  managedFields:
    - manager: kubectl-create
      operation: Update
      apiVersion: v1
      time: "2026-11-22T12:05:05Z"
      fieldsType: FieldsV1
      fieldsV1: {'f:metadata': {'f:labels': {.: {}, 'f:app': {}}}, 'f:spec': {'f:containers': {'k:{"name":"c"}': {.: {}, 'f:env': {.: {}, 'k:{"name":"K0"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K1"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K2"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K3"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K4"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K5"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K6"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K7"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K8"}': {.: {}, 'f:name': {}, 'f:value': {}}, 'k:{"name":"K9"}': {.: {}, 'f:name': {}, 'f:value': {}}}, 'f:image': {}, 'f:imagePullPolicy': {}, 'f:name': {}, 'f:resources': {.: {}, 'f:limits': {.: {}, 'f:cpu': {}, 'f:memory': {}}, 'f:requests': {.: {}, 'f:cpu': {}, 'f:memory': {}}}, 'f:terminationMessagePath': {}, 'f:terminationMessagePolicy': {}}}, 'f:dnsPolicy': {}, 'f:enableServiceLinks': {}, 'f:restartPolicy': {}, 'f:schedulerName': {}, 'f:securityContext': {}, 'f:terminationGracePeriodSeconds': {}}}
spec:
  containers:
    - name: c
      image: web:1
      env:
        - name: K0
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K1
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K2
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K3
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K4
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K5
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K6
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K7
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K8
          value: vvvvvvvvvvvvvvvvvvvv
        - name: K9
          value: vvvvvvvvvvvvvvvvvvvv
      resources:
        limits:
          cpu: "1"
          memory: 256Mi
        requests:
          cpu: "1"
          memory: 256Mi
      terminationMessagePath: /dev/termination-log
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: File
  restartPolicy: Always
  terminationGracePeriodSeconds: 30
  dnsPolicy: ClusterFirst
  securityContext: {}
  schedulerName: default-scheduler
  tolerations:
    - key: node.kubernetes.io/not-ready
      operator: Exists
      effect: NoExecute
      tolerationSeconds: 300
    - key: node.kubernetes.io/unreachable
      operator: Exists
      effect: NoExecute
      tolerationSeconds: 300
  priority: 0
  enableServiceLinks: true
  preemptionPolicy: PreemptLowerPriority
status:
  phase: Pending
  qosClass: Guaranteed
