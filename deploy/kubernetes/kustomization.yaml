apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - statefulset.yaml
  - disruption-budget.yaml
  - network-policy.yaml
images:
  # No image is published. Set newName to the image in your own registry.
  - name: localhost/detcd
    newName: localhost/detcd
    newTag: 0.1.0
