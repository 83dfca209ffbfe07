//! Connects the table clients to the world, and compacts their key ranges as an operator would.

use engine::{Cf, keys};

use super::{Event, Failure, World};
use crate::message::Message;
use crate::network::Node;
use crate::rng::Rng;
use crate::table_client::table::{Kind, Table};
use crate::table_client::{Goal, Out, TableClient};

impl World {
    pub(super) fn add_table_clients(&mut self) {
        for (index, &rows) in self.options.tables.rows.iter().enumerate() {
            let table = Table::new(self.options.api, index, rows);
            let rng = Rng::stream(self.seed, &format!("table {}", table.name));
            let client = TableClient::new(table, self.options.tables.think, self.pins.clone(), rng);
            let id = self.options.clients + index as u64;
            self.table_clients.insert(id, client);
            self.queue.push(self.queue.now(), Event::ClientWake { client: id, number: 0 });
        }
    }

    pub(super) fn is_table_client(&self, id: u64) -> bool {
        self.table_clients.contains_key(&id)
    }

    pub(super) fn wake_table_client(&mut self, id: u64, number: u64) -> Result<(), Failure> {
        let now = self.now();
        self.step_table_client(id, |client| client.on_wake(now, number))
    }

    pub(super) fn table_client_message(&mut self, id: u64, message: Message) -> Result<(), Failure> {
        let now = self.now();
        self.step_table_client(id, |client| client.on_message(now, message))
    }

    fn step_table_client(&mut self, id: u64, step: impl FnOnce(&mut TableClient) -> Out) -> Result<(), Failure> {
        let client = self.table_clients.get_mut(&id).expect("the ID is that of a table client");
        let out = step(client);
        if let Some(what) = out.violation {
            let table = client.table.name;
            return Err(Failure::Table { table, what });
        }
        for (to, message) in out.send {
            self.send(Node::Client(id), to, message);
        }
        for (after, number) in out.wake {
            self.queue
                .push(self.queue.now() + after, Event::ClientWake { client: id, number });
        }
        Ok(())
    }

    pub(super) fn set_table_goals(&mut self, goal: Goal) {
        self.table_clients.values().for_each(|client| client.set_goal(goal));
    }

    /// Returns true if a user key belongs to a table.
    pub(super) fn is_table_key(&self, key: &[u8]) -> bool {
        self.table_clients.values().any(|client| client.table.row(key).is_some())
    }

    /// Compacts some rows of a table on one store, as `ferrite ctl data compact` does.
    pub(super) fn compact_some_rows(&mut self) {
        let tables: Vec<&Table> = self.table_clients.values().map(|client| &client.table).collect();
        let table = *self.rng_faults.pick(&tables);
        let first = self.rng_faults.below(table.rows);
        let rows = [first, first + 1 + self.rng_faults.below(table.rows - first)];
        let [start, end] = rows.map(|row| keys::data_key(&table.region_key(row)));
        let cf = match table.kind {
            Kind::Raw => Cf::RawDefault,
            Kind::Txn => *self.rng_faults.pick(&[Cf::Write, Cf::Write, Cf::Default]),
        };
        let store = self.pick_store();
        if let Some(running) = self.running_mut(store) {
            running.compact_range(cf, &start, &end);
        }
    }
}
