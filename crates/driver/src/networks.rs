//! Creates and deletes networks. Each Docker network is one user of a weft network.

use std::time::Duration;

use anyhow::anyhow;
use weft_proto::api::JoinNetwork;

use crate::agent::{AgentError, LOCAL_TIMEOUT};
use crate::driver::Driver;
use crate::protocol::CreateNetwork;
use crate::state::{Network, network_user};
use crate::validate::{self, PLACEHOLDER_POOL};

impl Driver {
    pub(crate) async fn create_network(&self, request: &CreateNetwork) -> anyhow::Result<()> {
        let network = validate::network(request)?;
        let _users = self.users_lock.lock().await;
        self.state().mark_in_use()?;
        if network.subnets.contains(&PLACEHOLDER_POOL) {
            return Err(self.suggest_subnet(&request.id, network).await);
        }
        // If the agent completes the request too late, or the state cannot be saved, the
        // reconciliation removes the user.
        self.wait_for_agent(|timeout| self.join_network(&request.id, &network, timeout)).await?;
        self.state().add_network(&request.id, network.clone())?;
        tracing::info!(network = network.name, id = request.id, "network created");
        Ok(())
    }

    /// Registers the Docker network `id` as a user of its weft network.
    pub(crate) async fn join_network(
        &self,
        id: &str,
        network: &Network,
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let request =
            JoinNetwork { subnets: network.subnets.clone(), isolation: network.isolation };
        self.agent.join(&network.name, &network_user(id), &request, timeout).await.map(drop)
    }

    /// Returns the error for a missing `--subnet`, with the network's subnets or a free one.
    async fn suggest_subnet(&self, id: &str, network: Network) -> anyhow::Error {
        let known = self.agent.networks().await.unwrap_or_default();
        if let Some(existing) = known.iter().find(|existing| existing.name == network.name) {
            let flags: Vec<_> =
                existing.subnets.iter().map(|net| format!("--subnet {net}")).collect();
            return anyhow!(
                "add {}, as on the other hosts in the network {}",
                flags.join(" "),
                network.name
            );
        }
        // The agent refuses to create a network without subnets, and names a free one.
        let network = Network { subnets: Vec::new(), ..network };
        match self.join_network(id, &network, LOCAL_TIMEOUT).await {
            Err(AgentError::NotFound(why)) => anyhow!("add --subnet: {why}"),
            _ => anyhow!("add --subnet with an unused part of the pod CIDR"),
        }
    }

    /// Forgets a network. Docker ignores errors here, so whatever the agent cannot do now is left
    /// to the reconciliation.
    pub(crate) async fn delete_network(&self, id: &str) {
        let Some(network) = self.state().remove_network(id) else { return };
        loop {
            let left = self.state().take_endpoint(|endpoint| endpoint.network_id == id);
            let Some(endpoint) = left else { break };
            self.release(&endpoint).await;
        }
        match self.agent.leave(&network.name, &network_user(id), LOCAL_TIMEOUT).await {
            Ok(()) => tracing::info!(network = network.name, id, "network deleted"),
            Err(error) => tracing::warn!(network = network.name, "will leave it later: {error}"),
        }
    }
}
