# Headless service: gives each member a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: detcd-members
spec:
  clusterIP: None
  # Members must resolve each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: detcd
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
# Routes clients to ready members.
apiVersion: v1
kind: Service
metadata:
  name: detcd
spec:
  selector:
    app.kubernetes.io/name: detcd
  ports:
    - {name: client, port: 2379}
