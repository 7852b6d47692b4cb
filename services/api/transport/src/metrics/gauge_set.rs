//! A Prometheus gauge with one series per object, for objects that can be deleted. A deleted object's series is no
//! longer exported.

use std::fmt::Error;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeGaugeValue, EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::{MetricType, TypedMetric};

/// A gauge family whose series are all replaced at once, so that stale series disappear.
#[derive(Clone, Debug, Default)]
pub struct GaugeSet<L, N>(Arc<Mutex<Vec<(L, N)>>>);

impl<L, N> GaugeSet<L, N> {
    /// Replaces all series.
    pub fn replace_series(&self, series: Vec<(L, N)>) {
        *self.0.lock() = series;
    }
}

impl<L, N> TypedMetric for GaugeSet<L, N> {
    const TYPE: MetricType = MetricType::Gauge;
}

impl<L: EncodeLabelSet, N: EncodeGaugeValue> EncodeMetric for GaugeSet<L, N> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), Error> {
        for (labels, value) in self.0.lock().iter() {
            encoder.encode_family(labels)?.encode_gauge(value)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}
