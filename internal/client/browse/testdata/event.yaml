apiVersion: v1
kind: Event
metadata:
  name: e-0000
  namespace: shop
  uid: a5d8aa28-cacc-47c2-829b-bf61fc20aaf9
  creationTimestamp: "2026-11-22T12:05:06Z"
  managedFields:
    - manager: kubectl-create
      operation: Update
      apiVersion: v1
      time: "2026-11-22T12:05:06Z"
      fieldsType: FieldsV1
      fieldsV1: {'f:involvedObject': {}, 'f:message': {}, 'f:reason': {}, 'f:type': {}}
involvedObject:
  kind: Pod
  namespace: shop
  name: web-0000
reason: Started
message: started container 0
type: Normal
