//! Metrics of the shared memory budget.

use prometheus::proto::MetricType;
use streamcast_sys::{MemoryConsumer, SharedMemoryBudget};

use super::{MetricFamilies, counter, gauge};

impl MetricFamilies {
    pub(super) fn memory(&mut self, budget: &SharedMemoryBudget) {
        let help = "Memory that all consumers may use together: up to half of max_memory_bytes, or 0 if unlimited.";
        self.gauge("streamcast_memory_budget_bytes", help, budget.limit_bytes().unwrap_or(0) as f64);
        let used = MemoryConsumer::ALL.map(|(it, label)| gauge(&[("consumer", label)], budget.used_bytes(it) as f64));
        self.add(MetricType::GAUGE, "streamcast_memory_used_bytes", "Use of the memory budget.", used.into());
        let refusals =
            MemoryConsumer::ALL.map(|(it, label)| counter(&[("consumer", label)], budget.refusals_total(it) as f64));
        let help = "Requests refused, subscribers shed, and buffers or indexes released early for lack of memory.";
        self.add(MetricType::COUNTER, "streamcast_memory_refusals_total", help, refusals.into());
    }
}
