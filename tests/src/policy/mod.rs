//! Network policy test data: API objects and the verdicts that they must produce.
//!
//! The objects are plain JSON and share no code with the agent. The same worlds (sets of objects)
//! are used to test both the compiler alone and real pods.
//!
//! ```no_run
//! use weft_tests::policy::{Generator, Plan};
//! let mut generator = Generator::new(7, Plan::nine_pods(true, false));
//! let mut objects = generator.world();
//! let table = objects.expected();      // every pair, {80, 81}, {TCP, UDP, SCTP}
//! for step in generator.step(&objects) {
//!     objects.apply(&step);
//! }
//! ```

mod cases;
mod cluster_naive;
mod generate;
mod generate_cluster;
pub mod naive;
mod objects;

pub use cases::{Case, cases};
pub use generate::Generator;
pub use objects::{Cell, NodePlan, Objects, PORTS, PROTOCOLS, Plan, PodPlan, Step, key};
