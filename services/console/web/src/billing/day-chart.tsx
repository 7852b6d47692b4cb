import { EmptyState } from '../ui/page';
import styles from './billing.module.css';
import { daysOf } from './months';

export interface DayValue {
  /** The bar's value, in a unit that is the same for all days. */
  size: bigint;
  text: string;
}

interface DayChartProps {
  /** The name of the charted quantity. */
  label: string;
  month: string;
  /** Values by day. A missing day has no bar. */
  values: ReadonlyMap<string, DayValue>;
}

/** A bar chart with one bar per day of a month. Screen readers get a list of the days that have data. */
export function DayChart({ label, month, values }: DayChartProps) {
  const max = [...values.values()].reduce((a, b) => (b.size > a.size ? b : a), { size: 0n, text: '' });
  if (max.size === 0n) return <EmptyState>No data for {month}.</EmptyState>;
  return (
    <figure className="stack tight">
      <figcaption className="muted">
        {label} per day in {month} (UTC). Peak: {max.text}.
      </figcaption>
      <ol className={styles.days}>
        {daysOf(month).map((day) => {
          const value = values.get(day);
          const description = value && `${day}: ${value.text}`;
          return (
            <li key={day} title={description} aria-hidden={value === undefined}>
              <span className={styles.bar}>
                {value !== undefined && value.size > 0n && (
                  <span style={{ height: `${Math.max(1, Number((value.size * 100n) / max.size))}%` }} />
                )}
              </span>
              <span className={styles.day} aria-hidden="true">
                {Number(day.slice(-2))}
              </span>
              <span className="visually-hidden">{description}</span>
            </li>
          );
        })}
      </ol>
    </figure>
  );
}
