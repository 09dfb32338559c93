//! The random changes and faults. They depend only on the seed, and never on the cluster's behavior.

use weft_tests::seeded_rng::SeededRng;

use super::model::{
    APPS, Feature, INITIAL_NODES, Model, NAMESPACES, Pod, Policy, TenantObject, Workload,
};

const MIN_PODS: usize = 4;
const MAX_PODS: usize = 7;
/// The commands for `nft` that damage the rules. Those for a missing table do nothing.
const DAMAGE: [&str; 15] = [
    "flush ruleset",
    "flush table inet weft",
    "delete table inet weft",
    "delete table inet weft-policy",
    "flush table inet weft-services",
    "flush table inet weft-firewall",
    "delete table ip weft-lb",
    "flush table ip weft-lb",
    "delete table netdev weft-lb",
    "add table inet weft { flags dormant; }",
    "add table inet weft-policy { flags dormant; }",
    "add table inet weft-services { flags dormant; }",
    "add table inet weft-firewall { flags dormant; }",
    "add table ip weft-lb { flags dormant; }",
    "add table netdev weft-lb { flags dormant; }",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    AddPod(Pod),
    DeletePod(usize),
    Relabel(usize, &'static str),
    PutPolicy(Policy),
    DeletePolicy(&'static str),
    SetEgressApp(Option<&'static str>),
    ToggleTenantObject(TenantObject),
    /// Turns a feature on or off. All but the firewall need a rolling restart.
    ToggleFeature(Feature),
    ToggleSlowApi,
    RestartAgent {
        node: usize,
        is_crash: bool,
    },
    Damage(usize, &'static str),
    /// The last node joins, and this pod starts on it as soon as it can.
    JoinNode(Pod),
    PowerOff(usize),
    PowerOn(usize),
}

fn choose<T: Copy>(rng: &mut SeededRng, items: &[T]) -> T {
    items[rng.below(items.len())]
}

fn random_workload(rng: &mut SeededRng) -> Workload {
    Workload { namespace: choose(rng, &NAMESPACES), app: choose(rng, &APPS) }
}

/// Returns a cluster without pods, in which each feature is on with a chance of 75%.
pub(super) fn initial_model(rng: &mut SeededRng) -> Model {
    let features = Feature::ALL.into_iter().filter(|_| rng.below(4) > 0).collect();
    Model { features, nodes: INITIAL_NODES, ..Model::default() }
}

impl Step {
    pub(super) fn random(rng: &mut SeededRng, model: &Model) -> Self {
        loop {
            if let Some(step) = Self::try_random(rng, model) {
                return step;
            }
        }
    }

    /// Returns `None` if the chosen kind of step is not possible now.
    fn try_random(rng: &mut SeededRng, model: &Model) -> Option<Self> {
        let (node, workload) = (choose(rng, &model.running_nodes()), random_workload(rng));
        if model.pods.len() < MIN_PODS {
            return Some(Self::AddPod(Pod { workload, node }));
        }
        let pod = choose(rng, &Vec::from_iter(model.pods.keys().copied()));
        let is_complete = model.dead_node.is_none();
        match rng.below(20) {
            0..2 => (model.pods.len() < MAX_PODS).then_some(Self::AddPod(Pod { workload, node })),
            2 => Some(Self::DeletePod(pod)),
            3..5 => (model.pods[&pod].workload.app != workload.app)
                .then_some(Self::Relabel(pod, workload.app)),
            5..7 => {
                Some(Self::PutPolicy(Policy { subject: workload, client: random_workload(rng) }))
            }
            7 => model
                .policies
                .contains_key(workload.namespace)
                .then_some(Self::DeletePolicy(workload.namespace)),
            8..10 if model.egress_app == Some(workload.app) => Some(Self::SetEgressApp(None)),
            8..10 => Some(Self::SetEgressApp(Some(workload.app))),
            10..12 => Some(Self::ToggleTenantObject(choose(rng, &TenantObject::ALL))),
            // A rollout stops at a dead node, and a new node needs a quorum.
            12 => is_complete.then(|| Self::ToggleFeature(choose(rng, &Feature::ALL))),
            13 => (is_complete && model.nodes == INITIAL_NODES)
                .then_some(Self::JoinNode(Pod { workload, node: INITIAL_NODES + 1 })),
            14 => Some(Self::ToggleSlowApi),
            15 => Some(Self::RestartAgent { node, is_crash: rng.below(2) == 0 }),
            16..18 => Some(Self::Damage(node, choose(rng, &DAMAGE))),
            18 => Some(model.dead_node.map_or(Self::PowerOff(node), Self::PowerOn)),
            _ => model.dead_node.map(Self::PowerOn),
        }
    }

    /// Returns the model after this step.
    pub(super) fn apply_to(self, before: &Model) -> Model {
        let mut model = before.clone();
        match self {
            Self::AddPod(pod) | Self::JoinNode(pod) => {
                model.nodes = model.nodes.max(pod.node);
                model.created_pods += 1;
                model.pods.insert(model.created_pods, pod);
            }
            Self::DeletePod(number) => model.pods.retain(|other, _| *other != number),
            Self::Relabel(number, app) => {
                model.pods.entry(number).and_modify(|pod| pod.workload.app = app);
            }
            Self::PutPolicy(policy) => model.policies.extend([(policy.subject.namespace, policy)]),
            Self::DeletePolicy(namespace) => model.policies.retain(|other, _| *other != namespace),
            Self::SetEgressApp(app) => model.egress_app = app,
            Self::ToggleTenantObject(object) => {
                model.tenant_objects = &before.tenant_objects ^ &[object].into();
            }
            Self::ToggleFeature(feature) => model.features = &before.features ^ &[feature].into(),
            Self::ToggleSlowApi => model.is_api_slow = !before.is_api_slow,
            Self::PowerOff(node) => {
                model.dead_node = Some(node);
                model.pods.retain(|_, pod| pod.node != node);
            }
            Self::PowerOn(_) => model.dead_node = None,
            Self::RestartAgent { .. } | Self::Damage(..) => {}
        }
        model
    }
}
