# Removes weft, using the overlay's image:   kubectl apply -k examples/overlay/cleanup
# It runs in kube-system, because deleting the overlay also deletes the overlay's namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../deploy/cleanup
images:
  - name: localhost/weft
    newName: registry.example.com/weft
