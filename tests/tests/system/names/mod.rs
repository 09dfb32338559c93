//! Container names, with the agent and `weft-driver`, but without a container engine.

mod benchmark;
mod engine_faults;
mod resolver;
mod setup;
mod spreading;
