apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: catch-all
  uid: 33d8f9d6-06ce-468a-92bf-241c70c14a85
  generation: 1
  creationTimestamp: "2026-11-22T12:05:02Z"
  annotations:
    apf.kubernetes.io/autoupdate-spec: "true"
  managedFields:
    - manager: api-priority-and-fairness-config-consumer-v1
      operation: Apply
      apiVersion: flowcontrol.apiserver.k8s.io/v1
      time: "2026-11-22T12:05:02Z"
      fieldsType: FieldsV1
      fieldsV1: {'f:status': {'f:conditions': {'k:{"type":"Dangling"}': {.: {}, 'f:lastTransitionTime': {}, 'f:message': {}, 'f:reason': {}, 'f:status': {}, 'f:type': {}}}}}
      subresource: status
    - manager: api-priority-and-fairness-config-producer-v1
      operation: Update
      apiVersion: flowcontrol.apiserver.k8s.io/v1
      time: "2026-11-22T12:05:02Z"
      fieldsType: FieldsV1
      fieldsV1: {'f:metadata': {'f:annotations': {.: {}, 'f:apf.kubernetes.io/autoupdate-spec': {}}}, 'f:spec': {'f:distinguisherMethod': {.: {}, 'f:type': {}}, 'f:matchingPrecedence': {}, 'f:priorityLevelConfiguration': {'f:name': {}}, 'f:rules': {}}}
"2":
  "1":
    "1": catch-all
  "2": 10000
  "3":
    "1": ByUser
  "4":
    "1":
      - "1": Group
        "3":
          "1": system:unauthenticated
      - "1": Group
        "3":
          "1": system:authenticated
    "2":
      "1": '*'
      "2": '*'
      "3": '*'
      "4": 1
      "5": '*'
    "3":
      "1": '*'
      "6": '*'
"3":
  "1":
    "1": Dangling
    "2": "False"
    "3":
      "1": 1795349102
      "2": 0
    "4": Found
    "5": This FlowSchema references the PriorityLevelConfiguration object named "catch-all" and it exists
