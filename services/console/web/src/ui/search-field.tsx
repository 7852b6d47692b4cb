import { Icon } from './icon';
import { useDebouncedInput } from './use-debounced-input';

interface SearchFieldProps {
  label: string;
  value: string;
  /** Called when the user pauses typing. */
  onChange: (value: string) => void;
}

/** A debounced search input, which the `/` shortcut focuses. */
export function SearchField({ label, value, onChange }: SearchFieldProps) {
  const [inputText, setInputText] = useDebouncedInput(value, onChange);
  return (
    <div className="search">
      <Icon name="search" />
      <input
        type="search"
        data-search
        aria-label={label}
        placeholder={label}
        autoComplete="off"
        spellCheck={false}
        value={inputText}
        onChange={(event) => setInputText(event.target.value)}
      />
    </div>
  );
}
