//! How the agent and the kubectl plugin read the cluster's pod CIDR from kube-controller-manager.

/// The label selector for its static pods in `kube-system`, as kubeadm, Talos and RKE2 label them.
pub const POD_SELECTOR: &str = "component=kube-controller-manager";

/// Returns the value of `--cluster-cidr` in a container's command and arguments. As for the program
/// itself, the last occurrence counts.
pub fn find_cluster_cidr<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // The command may be a shell script in one argument.
    let mut words = arguments.into_iter().flat_map(str::split_whitespace);
    let mut found = None;
    while let Some(word) = words.next() {
        found = match word {
            "--cluster-cidr" => words.next(),
            _ => word.strip_prefix("--cluster-cidr=").or(found),
        };
    }
    found.map(|value| value.trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_is_found_in_each_spelling() {
        for (arguments, expected) in [
            (&["kcm", "--cluster-cidr=10.0.0.0/16,fd00::/56"][..], Some("10.0.0.0/16,fd00::/56")),
            (&["--cluster-cidr", "10.0.0.0/16", "--v=2"], Some("10.0.0.0/16")),
            (&["sh", "-c", "exec kcm --cluster-cidr='10.0.0.0/16' --v=2"], Some("10.0.0.0/16")),
            (&["--cluster-cidr=10.1.0.0/16", "--cluster-cidr=10.0.0.0/16"], Some("10.0.0.0/16")),
            (&["--service-cluster-ip-range=10.96.0.0/12", "--cluster-cidr"], None),
        ] {
            assert_eq!(find_cluster_cidr(arguments.iter().copied()), expected, "{arguments:?}");
        }
    }
}
