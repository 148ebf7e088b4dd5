//! Runs conflict resolvers outside of the node task.

use super::NodeTask;
use crate::proto::node::directory::Input;
use crate::proto::registry::{self, ConflictId, ConflictRequest};
use crate::shared::commands::DirectoryCommand;
use crate::shared::resolvers::{Conflict, resolve};
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::views::names::NameEntry;

impl NodeTask {
    pub(crate) fn run_resolver(&mut self, id: ConflictId, conflict: ConflictRequest) {
        let shared = self.shared.clone();
        self.tasks.spawn_boxed(async move {
            let ConflictRequest { scope, name, older, newer } = conflict;
            let [older, newer] = [older, newer].map(|owner| NameEntry::new(name.clone(), &owner));
            let conflict = Conflict { scope, name, older, newer };
            let timeout = shared.config.registry.resolver_timeout;
            let resolvers = lock(&shared.resolvers).clone();
            let resolution = resolve(&resolvers, &shared.names, timeout, conflict).await;
            shared.command(DirectoryCommand::Input(Input::Registry(registry::Input::Resolved { id, resolution })));
        });
    }
}
