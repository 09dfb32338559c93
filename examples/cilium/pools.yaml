# Replaces Cilium's pools, layer 2 announcements and BGP objects. See docs/cilium.md.
apiVersion: weft.io/v1alpha1
kind: AddressPool
metadata:
  name: main
spec:
  # The blocks of the CiliumLoadBalancerIPPool: CIDRs, or START-STOP.
  addresses: [192.0.2.240-192.0.2.250]
  # Layer2 for a CiliumL2AnnouncementPolicy, and BGP for a CiliumBGPAdvertisement.
  announce: [Layer2]
# For BGP, add one object for each peer in the CiliumBGPClusterConfig:
# ---
# apiVersion: weft.io/v1alpha1
# kind: BGPRouter
# metadata:
#   name: router
# spec:
#   address: 192.0.2.254       # peerAddress
#   asn: 65000                 # peerASN
#   localASN: 65001            # the instance's localASN
#   holdTimeSeconds: 9         # timers.holdTimeSeconds of the CiliumBGPPeerConfig
#   multihop: false            # true if ebgpMultihop is above 1
#   announcePodCIDRs: false    # true for advertisementType: PodCIDR
#   passwordKey: router        # only for authSecretRef: a key in the Secret weft-bgp
