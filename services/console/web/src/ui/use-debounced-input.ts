import { useEffect, useRef, useState } from 'react';

const DEBOUNCE_MS = 150;

/** Returns an input's text and its setter. `onChange` is called when the user pauses typing. */
export function useDebouncedInput(
  value: string,
  onChange: (value: string) => void,
): [string, (inputText: string) => void] {
  const [inputText, setInputText] = useState(value);
  const lastReported = useRef(value);
  const onChangeRef = useRef(onChange);
  useEffect(() => {
    onChangeRef.current = onChange;
  });
  useEffect(() => {
    // The URL was changed externally, for example by the back button.
    if (value !== lastReported.current) {
      lastReported.current = value;
      setInputText(value);
    }
  }, [value]);
  useEffect(() => {
    if (inputText === lastReported.current) return;
    const timer = setTimeout(() => {
      lastReported.current = inputText;
      onChangeRef.current(inputText);
    }, DEBOUNCE_MS);
    return () => clearTimeout(timer);
  }, [inputText]);
  return [inputText, setInputText];
}
