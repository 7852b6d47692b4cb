// Single-key shortcuts. They can be disabled, because speech input and tremors cause unintended key presses.

import { useNavigate } from '@tanstack/react-router';
import { useEffect, useState } from 'react';
import { Dialog } from '../ui/dialog';
import { isTyping, shortcutAction } from './keys';

const DISABLED_STORAGE_KEY = 'meridian.shortcuts.off';

export function Shortcuts() {
  const navigate = useNavigate();
  const [isShown, setIsShown] = useState(false);
  const [isOff, setIsOff] = useState(() => localStorage.getItem(DISABLED_STORAGE_KEY) !== null);

  useEffect(() => {
    let previousKey = '';
    const onKeyDown = (event: KeyboardEvent) => {
      if (event.ctrlKey || event.altKey || event.metaKey || isTyping(event.target)) return;
      if (document.querySelector('dialog:modal') !== null) return;
      const action = shortcutAction(previousKey, event.key);
      previousKey = event.key;
      // The help shortcut always works, because its dialog is where shortcuts are re-enabled.
      if (action === undefined || (isOff && action !== 'help')) return;
      event.preventDefault();
      if (action === 'help') setIsShown(true);
      else if (action === 'search') search(() => navigate({ to: '/streams' }));
      else void navigate({ to: action });
    };
    document.addEventListener('keydown', onKeyDown);
    return () => document.removeEventListener('keydown', onKeyDown);
  }, [navigate, isOff]);

  if (!isShown) return null;
  const toggle = (isOn: boolean) => {
    if (isOn) localStorage.removeItem(DISABLED_STORAGE_KEY);
    else localStorage.setItem(DISABLED_STORAGE_KEY, '1');
    setIsOff(!isOn);
  };
  return (
    <Dialog title="Keyboard shortcuts" onClose={() => setIsShown(false)}>
      <table className="keys">
        <tbody>
          {SHORTCUTS.map(([keys, description]) => (
            <tr key={keys}>
              <td>
                {keys.split(' ').map((key) => (
                  <kbd key={key}>{key}</kbd>
                ))}
              </td>
              <td>{description}</td>
            </tr>
          ))}
        </tbody>
      </table>
      <label className="check">
        <input type="checkbox" checked={!isOff} onChange={(event) => toggle(event.target.checked)} />
        Enable keyboard shortcuts
      </label>
    </Dialog>
  );
}

const SHORTCUTS = [
  ['/', 'Search'],
  ['g w', 'Overview'],
  ['g s', 'Streams'],
  ['g b', 'Billing'],
  ['g a', 'Access'],
  ['g n', 'This node'],
  ['?', 'Show keyboard shortcuts'],
  ['Esc', 'Close a dialog'],
] as const;

/** Focuses the page's search field, or opens the stream list if the page has none. */
async function search(openStreams: () => Promise<void>): Promise<void> {
  if (focusSearch()) return;
  await openStreams();
  // The new page takes a frame or two to render.
  for (let frame = 0; frame < 30 && !focusSearch(); frame += 1) {
    await new Promise(requestAnimationFrame);
  }
}

function focusSearch(): boolean {
  const field = document.querySelector<HTMLInputElement>('main [data-search]');
  field?.focus();
  field?.select();
  return field !== null;
}
