// The list of current problems, each with links to its details and its runbook entry.

import { Link } from '@tanstack/react-router';
import { useState } from 'react';
import { runbookUrl } from '../app/manual';
import { pluralise } from '../text/format';
import { Icon } from '../ui/icon';
import { Panel } from '../ui/page';
import styles from './overview.module.css';
import type { Problem } from './problems';

/** More problems than this would push the regions off the screen. */
const COLLAPSED_COUNT = 4;

/** Renders nothing if there are no problems. */
export function ProblemsPanel({ problems }: { problems: readonly Problem[] }) {
  const [isExpanded, setIsExpanded] = useState(false);
  if (problems.length === 0) return null;
  return (
    <Panel
      title="Problems"
      headerExtra={
        problems.length > COLLAPSED_COUNT && (
          <button type="button" className="small" onClick={() => setIsExpanded(!isExpanded)}>
            {isExpanded
              ? 'Show fewer'
              : `Show ${pluralise(problems.length - COLLAPSED_COUNT, 'more problem')}`}
          </button>
        )
      }
    >
      <ul className={styles.problems} aria-label="Problems">
        {(isExpanded ? problems : problems.slice(0, COLLAPSED_COUNT)).map((problem) => (
          <li key={problem.title} data-tone={problem.tone}>
            <span className={`tone-${problem.tone}`}>
              <Icon name={problem.tone} />
            </span>
            <div>
              <strong>{problem.title}</strong>
              <p className="muted">{problem.detail}</p>
            </div>
            <span className={styles.links}>
              <DetailsLink problem={problem} />
              <a
                href={runbookUrl(problem.alert)}
                target="_blank"
                rel="noreferrer"
                aria-label={`Runbook: ${problem.title}`}
              >
                Runbook
              </a>
            </span>
          </li>
        ))}
      </ul>
    </Panel>
  );
}

function DetailsLink({ problem: { target, title } }: { problem: Problem }) {
  if (target === undefined) return null;
  const label = { 'aria-label': `Details: ${title}`, children: 'Details' };
  if ('link' in target)
    return (
      <Link from="/" to="/" search={(before) => ({ ...before, ...target })} resetScroll={false} {...label} />
    );
  if ('region' in target) return <Link to="/regions/$region" params={target} {...label} />;
  if ('health' in target) return <Link to="/groups" search={target} {...label} />;
  return <Link to="/streams/gaps" search={{ region: target.gapsOf }} {...label} />;
}
