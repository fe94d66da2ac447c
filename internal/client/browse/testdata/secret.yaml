apiVersion: v1
kind: Secret
metadata:
  name: s-000
  namespace: infra
  uid: f0bf364d-c02b-4654-9fe8-6b4c9dc7311b
  creationTimestamp: "2026-11-22T12:05:06Z"
  managedFields:
    - manager: kubectl-create
      operation: Update
      apiVersion: v1
      time: "2026-11-22T12:05:06Z"
      fieldsType: FieldsV1
      fieldsV1: {'f:data': {.: {}, 'f:password': {}}, 'f:type': {}}
data:
  password: MjE5OGE3Zjk1ZDhkYmRhYjM1OGMzZGFhYmM0NzI3NTBhYmM3MWQ0ZQ==
type: Opaque
