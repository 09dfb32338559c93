# The agents use hostNetwork and hostPath volumes, which the other Pod Security levels forbid.
apiVersion: v1
kind: Namespace
metadata:
  name: weft-system
  labels:
    pod-security.kubernetes.io/enforce: privileged
