# Gives each member a name that outlives its pod.
apiVersion: v1
kind: Service
metadata:
  name: detcd-members
spec:
  clusterIP: None
  # Members get ready only after they have found each other.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: detcd
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
# Leads clients to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: detcd
spec:
  selector:
    app.kubernetes.io/name: detcd
  ports:
    - {name: client, port: 2379}
