apiVersion: v1
kind: Service
metadata:
  name: kubernetes
  namespace: default
  uid: 698bfbf0-36aa-498b-90a3-a4272fdb2d27
  creationTimestamp: "2026-11-22T12:05:03Z"
  labels:
    component: apiserver
    provider: kubernetes
  managedFields:
    - manager: kube-apiserver
      operation: Update
      apiVersion: v1
      time: "2026-11-22T12:05:03Z"
      fieldsType: FieldsV1
      fieldsV1: {'f:metadata': {'f:labels': {.: {}, 'f:component': {}, 'f:provider': {}}}, 'f:spec': {'f:clusterIP': {}, 'f:internalTrafficPolicy': {}, 'f:ipFamilyPolicy': {}, 'f:ports': {.: {}, 'k:{"port":443,"protocol":"TCP"}': {.: {}, 'f:name': {}, 'f:port': {}, 'f:protocol': {}, 'f:targetPort': {}}}, 'f:sessionAffinity': {}, 'f:type': {}}}
spec:
  ports:
    - name: https
      protocol: TCP
      port: 443
      targetPort: 26443
  clusterIP: 10.96.0.1
  type: ClusterIP
  sessionAffinity: None
  ipFamilyPolicy: SingleStack
  clusterIPs:
    - 10.96.0.1
  ipFamilies:
    - IPv4
  internalTrafficPolicy: Cluster
