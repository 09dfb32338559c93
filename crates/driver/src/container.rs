//! Interprets what Docker's API says about a container. Pure.

use bollard::models::{ContainerInspectResponse, EndpointSettings, RestartPolicyNameEnum};
use weft_proto::api::dns::NameView;
use weft_proto::api::named_networks::{MAX_NAMES_PER_ATTACHMENT, check_dns_name};

use crate::agent::TEMPORARY_FAILURE;
use crate::protocol::DRIVER_NAME;
use crate::state::short_id;

/// Docker's value for a time that is not set.
const ZERO_TIME_PREFIX: &str = "0001-";

/// Returns the names that Docker's own DNS gives a container in one network, in lowercase, and
/// those that weft cannot serve because they are invalid or too many.
pub(crate) fn dns_names(
    container: &ContainerInspectResponse,
    endpoint: &EndpointSettings,
) -> (Vec<String>, Vec<String>) {
    let name = container.name.as_deref().map(|name| name.trim_start_matches('/'));
    // The aliases include the Compose service.
    let aliases = endpoint.aliases.iter().flatten().map(String::as_str);
    let hostname = container.config.as_ref().and_then(|config| config.hostname.as_deref());
    let all = name.into_iter().chain(aliases).chain(hostname);
    let (mut served, mut skipped) = (Vec::new(), Vec::new());
    for name in all.chain(container.id.as_deref().map(short_id)) {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if name.is_empty() || served.contains(&name) || skipped.contains(&name) {
            continue;
        }
        if served.len() < MAX_NAMES_PER_ATTACHMENT && check_dns_name(&name).is_ok() {
            served.push(name);
        } else {
            skipped.push(name);
        }
    }
    (served, skipped)
}

/// Returns the names that only this container sees in the Docker network `network_name`.
pub(crate) fn name_view(network_name: &str, endpoint: &EndpointSettings) -> NameView {
    // A link is `NAME`, `NAME:ALIAS`, or `/NAME:/CONTAINER/ALIAS` as in a container's host settings.
    let parse_link = |link: &String| {
        let (name, alias) = link.split_once(':').unwrap_or((link, link));
        let last_part = |path: &str| path.rsplit('/').next().map(str::to_ascii_lowercase);
        last_part(alias).zip(last_part(name))
    };
    let links = endpoint.links.iter().flatten().filter_map(parse_link).collect();
    NameView { domain: Some(network_name.to_owned()), links }
}

/// Returns true if the container has a restart policy, has run before, and failed to start because
/// the agent or the driver was unavailable. Docker never retries a start that fails.
pub(crate) fn awaits_restart(container: &ContainerInspectResponse) -> bool {
    use RestartPolicyNameEnum::{ALWAYS, ON_FAILURE, UNLESS_STOPPED};
    let Some(state) = &container.state else { return false };
    let policy = container.host_config.as_ref().and_then(|host| host.restart_policy.as_ref());
    let error = state.error.as_deref().unwrap_or_default();
    let agent_was_down =
        error.contains(&format!("{DRIVER_NAME}: ")) && error.contains(TEMPORARY_FAILURE);
    let driver_was_down = error.contains(&format!("/{DRIVER_NAME}.sock"))
        || error.contains(&format!("plugin \"{DRIVER_NAME}\" not found"));
    matches!(policy.and_then(|policy| policy.name), Some(ALWAYS | UNLESS_STOPPED | ON_FAILURE))
        && state.started_at.as_ref().is_some_and(|time| !time.starts_with(ZERO_TIME_PREFIX))
        && (agent_was_down || driver_was_down)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn names_with_aliases(aliases: &[String]) -> (Vec<String>, Vec<String>) {
        let container =
            json!({"Id": "0123456789abcdef", "Name": "/Shop_db-1", "Config": {"Hostname": "pg"}});
        let endpoint = json!({"Aliases": aliases});
        dns_names(&from_value(container).unwrap(), &from_value(endpoint).unwrap())
    }

    #[test]
    fn a_container_has_the_names_that_docker_gives_it() {
        let aliases = ["shop_db-1", "db", "DB.example.com.", "*.wild", "0123456789ab"];
        let (served, skipped) = names_with_aliases(&aliases.map(str::to_owned));
        assert_eq!(served, ["shop_db-1", "db", "db.example.com", "0123456789ab", "pg"]);
        assert_eq!(skipped, ["*.wild"]);
    }

    #[test]
    fn a_link_maps_its_alias_to_a_name() {
        let endpoint = json!({"Links": ["mysql:DB", "cache", "/old:/web/legacy"]});
        let links = name_view("shop", &from_value(endpoint).unwrap()).links;
        let expected = [("cache", "cache"), ("db", "mysql"), ("legacy", "old")];
        assert_eq!(links, expected.map(|(alias, name)| (alias.into(), name.into())).into());
    }

    #[test]
    fn too_many_aliases_do_not_cost_the_container_its_name() {
        let aliases: Vec<_> = (0..20).map(|number| format!("alias{number}")).collect();
        let (served, skipped) = names_with_aliases(&aliases);
        assert_eq!((served.len(), &*served[0]), (MAX_NAMES_PER_ATTACHMENT, "shop_db-1"));
        assert_eq!(served.len() + skipped.len(), 23);
    }

    #[test]
    fn only_restarts_that_weft_prevented_are_repeated() {
        let awaits = |policy: &str, started: &str, error: &str| {
            let container = json!({
                "HostConfig": {"RestartPolicy": {"Name": policy}},
                "State": {"StartedAt": started, "Error": error},
            });
            awaits_restart(&from_value(container).unwrap())
        };
        let (ran, never) = ("2026-01-01T00:00:00Z", "0001-01-01T00:00:00Z");
        let no_agent = "remote: weft: temporary failure: the weft agent does not answer";
        assert!(awaits("always", ran, no_agent) && awaits("unless-stopped", ran, no_agent));
        assert!(awaits("always", ran, "legacy plugin: plugin \"weft\" not found"));
        assert!(awaits("always", ran, "dial unix /run/docker/plugins/weft.sock: connect: refused"));
        assert!(!awaits("no", ran, no_agent) && !awaits("always", never, no_agent));
        for other in ["", "remote: weft: 10.40.0.9 is in use", "nfs: temporary failure"] {
            assert!(!awaits("always", ran, other), "{other}");
        }
    }
}
