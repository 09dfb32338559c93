version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    groups:
      compatible: {update-types: [minor, patch]}
    ignore:
      # It defines released formats.
      - dependency-name: bincode
  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
