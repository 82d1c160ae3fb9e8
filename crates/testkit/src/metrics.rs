//! Reads pages of metrics in Prometheus' text format.

/// The sum of the samples that `name` or `name{label="value",...}` selects. `None` if there is none.
pub fn value(page: &str, selector: &str) -> Option<f64> {
    fn parts(series: &str) -> impl Iterator<Item = &str> {
        series.split(['{', ',', '}']).filter(|part| !part.is_empty())
    }
    let samples = page.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let has = |wanted| parts(series).any(|part| part == wanted);
        let is_selected = parts(series).next() == parts(selector).next() && parts(selector).all(has);
        is_selected.then(|| value.parse::<f64>().expect(line))
    });
    samples.reduce(|sum, value| sum + value)
}

/// Like [`value`], but 0 without a sample, because counters with labels appear with the first event.
pub fn metric(page: &str, selector: &str) -> f64 {
    value(page, selector).unwrap_or(0.0)
}
