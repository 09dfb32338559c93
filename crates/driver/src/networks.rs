//! Creates and deletes networks.

use std::time::Duration;

use anyhow::ensure;
use ipnet::IpNet;
use weft_proto::api::JoinNetwork;

use crate::agent::{AgentError, LOCAL_TIMEOUT};
use crate::driver::Driver;
use crate::protocol::CreateNetwork;
use crate::state::{NETWORK_USER, Network};
use crate::validate;

impl Driver {
    pub(crate) async fn create_network(&self, request: &CreateNetwork) -> anyhow::Result<()> {
        let network = validate::network(request)?;
        let _users = self.users_lock.lock().await;
        // Without `-o name`, a second Compose project would join the first one's network by accident.
        ensure!(
            request.options.generic.contains_key("name") || !self.uses_network(&network.name),
            "the subnet overlaps another network on this host: choose another --subnet, or share \
             that network with -o name={}",
            network.name
        );
        self.state().mark_in_use()?;
        // If the agent completes the request too late, or the state cannot be saved, the
        // reconciliation removes the user.
        let subnets = self.wait_for_agent(|timeout| self.join_network(&network, timeout)).await?;
        let network = Network { subnets, ..network };
        self.state().add_network(&request.id, network.clone())?;
        tracing::info!(network = network.name, id = request.id, "network created");
        Ok(())
    }

    /// Registers Docker as a user of a weft network, and returns its subnets.
    pub(crate) async fn join_network(
        &self,
        Network { name, subnets, isolation, .. }: &Network,
        timeout: Duration,
    ) -> Result<Vec<IpNet>, AgentError> {
        let request = JoinNetwork {
            subnets: subnets.clone(),
            isolation: *isolation,
            choose_subnet: subnets.is_empty(),
        };
        self.agent.join(name, NETWORK_USER, &request, timeout).await.map(|joined| joined.subnets)
    }

    fn uses_network(&self, name: &str) -> bool {
        self.state().networks().any(|(_, network)| network.name == name)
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
        let _users = self.users_lock.lock().await;
        if self.uses_network(&network.name) {
            return;
        }
        match self.agent.leave(&network.name, NETWORK_USER, LOCAL_TIMEOUT).await {
            Ok(()) => tracing::info!(network = network.name, id, "network deleted"),
            Err(error) => tracing::warn!(network = network.name, "will leave it later: {error}"),
        }
    }
}
