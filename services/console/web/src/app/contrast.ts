// Chooses a readable text colour for a configured background colour.

/** Returns black or white, whichever has more contrast on `#rrggbb`. */
export function textColourOn(colour: string): '#000000' | '#ffffff' {
  const light = luminance(colour);
  // Compare the WCAG 2 contrast ratios of white and black.
  return 1.05 / (light + 0.05) >= (light + 0.05) / 0.05 ? '#ffffff' : '#000000';
}

function luminance(colour: string): number {
  const part = (at: number) => {
    const value = Number.parseInt(colour.slice(at, at + 2), 16) / 255;
    return value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4;
  };
  return 0.2126 * part(1) + 0.7152 * part(3) + 0.0722 * part(5);
}
