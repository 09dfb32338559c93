//! Pure functions that decide what this node announces, forwards and translates.

pub(crate) mod addresses;
pub(crate) mod buckets;
pub(crate) mod egress;
pub(crate) mod frontends;
pub(crate) mod lan;
pub(crate) mod routes;

use weft_config::Config;

use self::lan::LanView;
use crate::cluster::ClusterView;
use crate::settings::Settings;
use crate::store::Objects;

/// The inputs of all plans.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub config: &'a Config,
    pub objects: &'a Objects,
    pub settings: &'a Settings,
    pub cluster: &'a ClusterView,
    pub lan: &'a LanView,
}
