// Draws a row of the dashboard with Grafana's own components, from the data of a Prometheus. Grafana publishes no component for state
// timelines, so this page lays out their bars, and takes the colours and texts from Grafana's display processor.
// Parameters of the URL: row, prometheus, end (Unix time), seconds, scrape (seconds).
import * as data from '@grafana/data';
import { BigValue, GlobalStyles, PanelChrome, TimeSeries, VizLegend } from '@grafana/ui';
import { createRoot } from 'react-dom/client';
import dashboard from '../../../deploy/grafana/cairn.json';

const parameters = new URLSearchParams(location.search);
const number = (name: string) => Number(parameters.get(name));
const theme = data.createTheme();
const end = number('end'), start = end - number('seconds');
const timeRange = { from: data.dateTime(start * 1000), to: data.dateTime(end * 1000), raw: { from: 'now', to: 'now' } };
// Grafana's grid: 24 columns, and rows of 30 pixels with a gap of 8.
const width = innerWidth - 8, cell = 38;
// Grafana gives these to a panel that has none.
const DEFAULT_THRESHOLDS = { mode: 'absolute', steps: [{ color: 'green', value: -Infinity }, { color: 'red', value: 80 }] };

type Panel = any;
type Series = { name: string; times: number[]; values: Array<number | null> };

async function query(target: any): Promise<Series[]> {
  const scrape = number('scrape'), step = Math.max(scrape, Math.ceil(number('seconds') / 500));
  const interval = `${Math.max(step + scrape, 4 * scrape)}s`;
  const expression = target.expr.replaceAll('$__rate_interval', interval).replaceAll('$__range', `${number('seconds')}s`);
  const form = new URLSearchParams({ query: expression, start: `${start}`, end: `${end}`, step: `${step}` });
  const response = await fetch(`${parameters.get('prometheus')}/api/v1/query_range`, { method: 'POST', body: form });
  const { data: { result } } = await response.json();
  return result.map((series: any) => {
    const values = new Map<number, number>(series.values.map(([time, value]: [number, string]) => [time, Number(value)]));
    const times = Array.from({ length: Math.floor((end - start) / step) + 1 }, (_, i) => start + i * step);
    const label = (_: string, name: string) => series.metric[name.trim()] ?? '';
    return {
      name: (target.legendFormat ?? '').replace(/{{([^}]+)}}/g, label) || target.expr,
      times: times.map((time) => time * 1000),
      values: times.map((time) => values.get(time) ?? null).map((value) => (Number.isNaN(value) ? null : value)),
    };
  });
}

function field(panel: Panel, series: Series, seriesIndex: number): data.Field {
  const config = { thresholds: DEFAULT_THRESHOLDS, ...panel.fieldConfig.defaults, displayNameFromDS: series.name };
  const made: data.Field = { name: series.name, type: data.FieldType.number, config, values: series.values, state: { seriesIndex } };
  made.display = data.getDisplayProcessor({ field: made, theme });
  return made;
}

function Timeline({ panel, series, width, height }: { panel: Panel; series: Series[]; width: number; height: number }) {
  const { color: { mode }, custom } = panel.fieldConfig.defaults;
  // Grafana merges such values by their thresholds first, and the result ignores the mappings.
  if (mode === 'thresholds' && panel.options.mergeValues) throw new Error(`${panel.title}: Grafana would show other colours`);
  const display = field(panel, series[0], 0).display!;
  const states = new Set(series.flatMap(({ values }) => values).filter((value) => value !== null));
  const legend = [...states].map((value) => display(value));
  const opacity = custom.fillOpacity / 100;
  const labels = 170, rows = height - 50;
  return (
    <div style={{ width, height, fontSize: 12 }}>
      {series.map(({ name, times, values }) => (
        <div key={name} style={{ display: 'flex', alignItems: 'center', height: rows / series.length }}>
          <div style={{ width: labels, textAlign: 'right', paddingRight: 8 }}>{name}</div>
          <div style={{ display: 'flex', flex: 1, height: '90%' }}>
            {times.map((time, i) => (
              <div key={time} style={{ flex: 1, background: values[i] === null ? undefined : display(values[i]).color, opacity }} />
            ))}
          </div>
        </div>
      ))}
      <div style={{ display: 'flex', justifyContent: 'space-between', marginLeft: labels }}>
        {[0, 0.25, 0.5, 0.75, 1].map((part) => (
          <span key={part}>{data.dateTimeFormat((start + part * (end - start)) * 1000, { format: 'HH:mm:ss' })}</span>
        ))}
      </div>
      <VizLegend
        displayMode={'list' as any}
        placement="bottom"
        items={legend.map((state) => ({ label: state.text, color: state.color, yAxis: 1 }))}
      />
    </div>
  );
}

function Content({ panel, series, width, height }: { panel: Panel; series: Series[]; width: number; height: number }) {
  if (panel.type === 'stat') {
    // A tile's query is an instant one, so only the last point counts. Grafana also colours a tile without a value.
    const shown = series[0] ?? { name: '', times: [], values: [] };
    return <BigValue {...panel.options} {...{ width, height, theme }} value={field(panel, shown, 0).display!(shown.values.at(-1) ?? null)} />;
  }
  if (!series.length) return <div style={{ textAlign: 'center', paddingTop: height / 2 - 12 }}>{panel.fieldConfig.defaults.noValue ?? 'No data'}</div>;
  if (panel.type === 'state-timeline') return <Timeline {...{ panel, series, width, height }} />;
  const frames = series.map((one, i) => ({
    length: one.times.length,
    fields: [{ name: 'time', type: data.FieldType.time, config: {}, values: one.times }, field(panel, one, i)],
  }));
  return <TimeSeries {...{ frames, timeRange, width, height }} timeZone="browser" legend={panel.options.legend} />;
}

async function main() {
  const rows = dashboard.panels.filter((panel) => panel.type === 'row').map((panel) => panel.gridPos.y);
  const [top, bottom] = [rows[number('row')], rows[number('row') + 1] ?? Infinity];
  const panels: Panel[] = dashboard.panels.filter(({ gridPos: { y } }) => y >= top && y < bottom);
  const drawn = await Promise.all(
    panels.map(async (panel) => {
      const series = panel.type === 'row' ? [] : (await Promise.all(panel.targets.map(query))).flat();
      const { x, y, w, h } = panel.gridPos;
      const size = { width: (w * width) / 24 - 8, height: h * cell - 8 };
      return (
        <div key={panel.title} style={{ position: 'absolute', left: 8 + (x * width) / 24, top: 8 + (y - top) * cell, ...size }}>
          {panel.type === 'row' ? (
            <h3>{panel.title}</h3>
          ) : (
            <PanelChrome title={panel.title} description={panel.description} {...size}>
              {(width: number, height: number) => <Content {...{ panel, series, width, height }} />}
            </PanelChrome>
          )}
        </div>
      );
    })
  );
  createRoot(document.body.appendChild(document.createElement('div'))).render(
    <>
      <GlobalStyles />
      {drawn}
    </>
  );
}

main();
