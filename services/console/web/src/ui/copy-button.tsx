import { useRef, useState } from 'react';
import { Icon } from './icon';

/**
 * Copies text, which can be computed on click. Also works over plain HTTP, where the Clipboard API is
 * unavailable.
 */
export function CopyButton({ text, label = 'Copy' }: { text: string | (() => string); label?: string }) {
  const [feedback, setFeedback] = useState('');
  const timer = useRef<ReturnType<typeof setTimeout>>(undefined);
  const copy = async () => {
    const isCopied = await copyToClipboard(typeof text === 'string' ? text : text());
    setFeedback(isCopied ? 'Copied' : 'Copy failed: copy manually');
    clearTimeout(timer.current);
    timer.current = setTimeout(() => setFeedback(''), 2000);
  };
  return (
    <button type="button" className="small" onClick={() => void copy()}>
      <Icon name="copy" />
      <span aria-live="polite">{feedback === '' ? label : feedback}</span>
    </button>
  );
}

async function copyToClipboard(text: string): Promise<boolean> {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    return copyWithExecCommand(text);
  }
}

/** Copies through a temporary textarea, which must be inside the modal dialog if one is open. */
function copyWithExecCommand(text: string): boolean {
  const place = document.querySelector('dialog:modal') ?? document.body;
  const previousFocus = document.activeElement;
  const field = document.createElement('textarea');
  field.value = text;
  field.className = 'visually-hidden';
  place.append(field);
  field.select();
  const isCopied = document.execCommand('copy');
  field.remove();
  if (previousFocus instanceof HTMLElement) previousFocus.focus();
  return isCopied;
}
